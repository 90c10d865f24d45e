# Every target does its own set-up, in ops/dev. Works with GNU make 3.81 and BSD userland.
# ARGS are arguments of the target's program: make test ARGS="-k journal".  PYTHON=... is the Python for set-up.

SHELL = /bin/sh
ARGS =
# Only `make PYTHON=...` counts; a PYTHON in the caller's environment does not.
ifneq ($(origin PYTHON),command line)
override PYTHON =
endif
GO = @RAFTREG_SETUP_PYTHON='$(PYTHON)' /bin/sh ops/dev/start.sh

.PHONY: help run cloud test test-all test-versions coverage check docs sim chaos defects bench soak backup-load package up down deps lock clean

help:
	@echo 'make run       demonstration: a registry and two zones, with failures and recovery (one minute)'
	@echo 'make cloud     two zones with Keystone, Nova and qemu: a server is backed up, and restored after the loss of its zone (as root, after make deps; two minutes); ARGS=--stay: to try it yourself; ARGS=--help'
	@echo 'make up        start the development cluster (3 registry peers, 2 zones)'
	@echo 'make down      stop it'
	@echo 'make test      the quick tests, which need nothing but Python and make (a few minutes)'
	@echo 'make test-all  the slow tests too, and those of dates again with the clock 400 days ahead; ARGS=--gate: the slow ones of every change; ARGS=--exhaustive: the longest ones'
	@echo 'make test-versions  a short test with the lowest allowed dependencies, and with the newest Python'
	@echo 'make coverage  branch coverage of each package and core part; ARGS=--help'
	@echo 'make check     lint, format, types, import rules, locks, workers, schemas, links'
	@echo 'make docs      build the manual as a site with search and the full reference, in .run/docs/site'
	@echo 'make sim       random faults on simulated clusters: SEEDS=50 BASE=0 PEERS=3|5; GROUPS=1: on the gateways of a zone'
	@echo 'make chaos     faults on a real cluster under load, whose history is checked: TIME=60 SEED= FAULTS=kill,pause WORKLOAD=register,set; GROUPS=1: three gateways in fra; LINK=dsl|mobile|satellite|intercontinental: fra on such a link (as root); WORKLOAD=night: hundreds of transfers at once; WORKLOAD=alerts: incidents under Prometheus and Alertmanager'
	@echo 'make defects   seeded defects in a copy of the product, which make chaos must catch (one to two hours); ARGS=--list describes them; ARGS=--help'
	@echo 'make bench     speed against an earlier release, etcd, PostgreSQL, Glance and restic (80 minutes; QUICK=1: 20 minutes); ARGS=--help lists the parts'
	@echo 'make soak      long measured runs: kills, restarts, a million images and others (ARGS: which ones; ARGS=--help lists them)'
	@echo 'make backup-load  daily backups of many servers, with outages (ARGS=--help lists the options)'
	@echo 'make package   build the wheel, the Debian package and the container image into dist/'
	@echo 'make deps      install what tests need beyond Python packages (the only target that uses apt-get); ARGS=etcd: only build the etcd of benchmarks'
	@echo 'make lock      renew the lock files in ops/locks from pyproject.toml (needs uv and the network)'
	@echo 'make clean     stop the development cluster, remove environments and caches'

run:
	$(GO) run $(ARGS)

cloud:
	$(GO) cloud $(ARGS)

test:
	$(GO) test $(ARGS)

test-all:
	$(GO) test-all $(ARGS)

test-versions:
	$(GO) test-versions $(ARGS)

coverage:
	$(GO) coverage $(ARGS)

check:
	$(GO) check $(ARGS)

docs:
	$(GO) docs $(ARGS)

sim:
	$(GO) sim $(if $(SEEDS),--seeds $(SEEDS)) $(if $(BASE),--base $(BASE)) $(if $(PEERS),--peers $(PEERS)) $(if $(GROUPS),--groups) $(ARGS)

chaos:
	$(GO) chaos $(if $(TIME),--time $(TIME)) $(if $(SEED),--seed $(SEED)) $(if $(FAULTS),--faults $(FAULTS)) $(if $(WORKLOAD),--workload $(WORKLOAD)) $(if $(filter-out 0,$(GROUPS)),--groups fra) $(if $(LINK),--link $(LINK)) $(ARGS)

defects:
	$(GO) defects $(if $(SEED),--seeds $(SEED)) $(ARGS)

bench:
	$(GO) bench $(ARGS) $(if $(QUICK),--quick)

soak:
	$(GO) soak $(ARGS)

backup-load:
	$(GO) backup-load $(ARGS)

package:
	$(GO) package $(ARGS)

up:
	$(GO) up $(ARGS)

down:
	$(GO) down $(ARGS)

deps:
	$(GO) deps $(ARGS)

lock:
	$(GO) lock $(ARGS)

clean:
	$(GO) clean $(ARGS)
