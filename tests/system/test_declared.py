"""Peers and gateways that start from a list, as real processes on empty volumes with read-only configurations."""

import json
import random
import shutil
import urllib.error
import urllib.request

import pytest

from chaos.cluster.processes import Process, python_command, run_module, wait_until
from raftreg.service.settings import read_toml, to_toml
from raftreg.storage.identity import has_store, read_identity
from tests.harness.cli.in_process import run_main
from tests.harness.cli.processes import raftreg
from tests.harness.registry import free_ports
from zonegw.cli.main import main as zonegw_main

pytestmark = pytest.mark.slow

PEERS, GATEWAYS = ("a", "b", "c"), ("x", "y", "z")
WAIT_S = 90
DIRECT = urllib.request.build_opener(urllib.request.ProxyHandler({}))


class Site:
    """Three peers, and the gateways of one zone."""

    def __init__(self, directory):
        self.directory, self.keys, self.processes = directory, directory / "keys", {}
        kinds = ("raft", "api", "monitoring", "images")
        self.at = {
            name: {kind: f"127.0.0.1:{port}" for kind, port in zip(kinds, free_ports(len(kinds)), strict=True)}
            for name in (*PEERS, *GATEWAYS)
        }
        listed = [f"--peer={name}={self.at[name]['raft']},{self.at[name]['api']}" for name in PEERS]
        self.init = ("init", self.keys, "--declared", *listed, "--gateway=ams-1=ams")
        self.raftreg(*self.init)
        self.zonegw("group", "authority", self.keys / "group")
        for name in PEERS:
            settings = read_toml(self.keys / name / "raftreg.toml") | {"tls": self._tls(self.keys / name)}
            self._configure(name, "raftreg", settings, "serve")
        for name in GATEWAYS:
            self.declare(name, GATEWAYS)

    def raftreg(self, *arguments, status=0):
        return run_module("raftreg.cli.main", *arguments, timeout_s=WAIT_S, status=status)

    def zonegw(self, *arguments, status=0):
        return run_module("zonegw.cli.main", *arguments, timeout_s=WAIT_S, status=status)

    def _tls(self, directory):
        (directory / "tls").chmod(0o500)
        return {name: str(directory / "tls" / f"{name}.pem") for name in ("ca", "cert", "key")}

    def file(self, name):
        return self.directory / f"{name}.toml"

    def volume(self, name):
        return self.directory / "volumes" / name

    def _configure(self, name, program, settings, *command):
        own = {"data_dir": str(self.volume(name)), "monitoring": {"listen": self.at[name]["monitoring"]}}
        self.file(name).write_text(to_toml(own | settings | own))
        command = python_command(f"{program}.cli.main", *command, "--config", self.file(name))
        self.processes.setdefault(name, Process(name, command, log=self.directory / f"{name}.log"))

    def declare(self, name, gateways, **changes):
        group = {
            "name": name, "authority": str(self.keys / "group"), "directory": str(self.volume(name) / "group"),
            **{f"{kind}_listen": self.at[name][kind] for kind in ("raft", "api")},
            **{f"{kind}_peers": {one: self.at[one][kind] for one in gateways} for kind in ("raft", "api")},
        }  # fmt: skip
        settings = {
            "zone": "ams", "gateway": "ams-1", "images": {"listen": self.at[name]["images"]},
            "registry": {"endpoints": [f"https://{self.at[peer]['api']}" for peer in PEERS]},
            "tls": self._tls(self.keys / "gateways/ams-1"), "auth": {"methods": ["none"]},
            **({"group": group} if gateways else {}), **changes,
        }  # fmt: skip
        self._configure(name, "zonegw", settings, "serve")

    def permit(self, *founders):
        """Request one bootstrap of the registry, of the group, or of both."""
        for name in founders:
            if name in PEERS:
                self.raftreg("bootstrap", self.file(name))
            else:
                self.zonegw("group", "bootstrap", "--config", self.file(name))

    def start(self, *names):
        for name in names:
            self.processes[name].start()

    def kill(self, *names):
        for name in names:
            self.processes[name].kill()

    def wipe(self, *names):
        self.kill(*names)
        for name in names:
            shutil.rmtree(self.volume(name), ignore_errors=True)

    def ask(self, name, path, method="GET", body=None, port="images"):
        kind = "application/octet-stream" if isinstance(body, bytes) else "application/json"
        data = json.dumps(body).encode() if isinstance(body, dict) else body
        asked = urllib.request.Request(
            f"http://{self.at[name][port]}{path}", data, {"Content-Type": kind}, method=method
        )
        try:
            with DIRECT.open(asked, timeout=WAIT_S) as answer:
                return answer.status, answer.read()
        except urllib.error.HTTPError as answer:
            return answer.code, answer.read()
        except OSError as error:
            return 0, str(error).encode()

    def probe(self, name, path="/readyz"):
        return self.ask(name, path, port="monitoring")

    def until(self, name, holds):
        self.processes[name].wait_for(holds, WAIT_S)

    def ready(self, *names):
        for name in names:
            self.until(name, lambda: self.probe(name)[0] == 200)  # noqa: B023

    def waits(self, name, reason):
        self.until(name, lambda: reason in self.probe(name)[1].decode())
        assert (self.probe(name)[0], self.probe(name, "/livez")[0]) == (503, 200)

    def store(self, name):
        return self.volume(name) if name in PEERS else self.volume(name) / "replica"

    def cluster_of(self, *names):
        (only,) = {read_identity(self.store(name)).cluster_id for name in names}
        return only

    def log(self, name):
        return self.processes[name].log.read_text()

    def upload(self, name, data):
        status, body = self.ask(name, "/v2/images", "POST", {"disk_format": "raw", "container_format": "bare"})
        assert status == 201, body
        path = json.loads(body)["file"]
        assert self.ask(name, path, "PUT", data)[0] == 204
        return path

    def status(self, name):
        status, body = self.ask(name, "/zonegw/v1/status")
        return json.loads(body) if status == 200 else {}

    def drained(self, name):
        self.until(name, lambda: [self.status(name).get(key) for key in ("state", "queue_depth")] == ["online", 0])

    def images(self):
        return len(json.loads(self.raftreg("image", "list", "--json", "--config", self.keys))["images"])


@pytest.fixture
def site(tmp_path):
    made = Site(tmp_path)
    yield made
    made.kill(*made.processes)
    for directory in made.keys.rglob("tls"):
        directory.chmod(0o700)


@pytest.mark.release
def test_a_cloud_forms_in_any_order_and_each_lost_disk_recovers(site):
    assert "nothing was changed" in site.raftreg(*site.init)
    assert "nothing was changed" in site.zonegw("group", "authority", site.keys / "group")
    assert "is valid" in site.raftreg("config", "check", site.file("a"))
    site.permit("a", "x")
    site.start("z", "c", "x", "a")
    site.waits("a", "needs all of its peers, and b does not respond")
    for name in ("x", "z"):
        site.waits(name, "y does not respond")
    assert "is valid" in site.raftreg("config", "check", site.file("a"))
    site.zonegw("config", "check", "--config", site.file("x"))
    site.processes["z"].stop()
    assert site.processes["z"].exit_status == 0
    assert not any(has_store(site.store(name)) for name in site.processes)
    site.start("b", "y", "z")
    site.ready(*PEERS, *GATEWAYS)
    clusters = site.cluster_of(*PEERS), site.cluster_of(*GATEWAYS)
    path = site.upload("y", b"data")
    site.drained("y")

    site.wipe("a", "x")  # the founders
    site.start("a", "x")
    site.ready(*PEERS, *GATEWAYS)
    assert all("this peer votes again" in site.log(name) for name in ("a", "x"))
    site.kill("b", "y")
    for name in ("b", "y"):
        shutil.rmtree(site.store(name) / "store")
    site.start("b", "y")
    site.ready(*PEERS, *GATEWAYS)
    assert all("this peer votes again" in site.log(name) for name in ("b", "y"))
    assert (site.cluster_of(*PEERS), site.cluster_of(*GATEWAYS)) == clusters
    assert (site.ask("x", path), site.images()) == ((200, b"data"), 1)
    assert clusters[0] in site.raftreg("observer", "add", site.keys, f"near=127.0.0.1:{free_ports(1)[0]}")
    assert {file.stat().st_mode & 0o077 for file in (site.volume("x") / "group").iterdir()} == {0}


def test_a_gateway_does_not_take_the_authority_of_the_cluster_for_that_of_its_group(site):
    site.file("x").write_text(site.file("x").read_text().replace(str(site.keys / "group"), str(site.keys)))
    site.zonegw("config", "check", "--config", site.file("x"), status=2)
    site.start("x")
    assert wait_until(lambda: not site.processes["x"].running, WAIT_S)
    assert "whose key no gateway may hold" in site.log("x")


@pytest.mark.release
def test_two_empty_disks_of_three_neither_found_a_cluster_nor_elect_and_the_survivor_can_go_on(site):
    site.declare("x", ())
    site.permit("a")
    site.start(*PEERS, "x")
    site.ready(*PEERS, "x")
    site.upload("x", b"data")
    site.drained("x")
    site.raftreg("verify", "--config", site.keys)
    cluster = site.cluster_of(*PEERS)
    site.kill("c")
    site.wipe("a", "b")
    site.start("a", "b")
    site.waits("a", "c does not respond")
    site.start("c")
    for name in ("a", "b"):
        site.waits(name, "does not vote before it has caught up")
    site.waits("c", "linearizable_read failed")

    site.kill(*PEERS)
    site.raftreg("recover", "--from-survivor", site.file("c"), "--yes")
    site.start(*PEERS)
    site.waits("c", "these have data too: a, b")
    site.wipe("a", "b")
    site.start("a", "b")
    site.ready(*PEERS)
    assert (site.cluster_of(*PEERS), site.images()) == (cluster, 1)


@pytest.mark.release
def test_zones_refuse_a_registry_that_began_anew_until_its_backup_is_restored(site):
    site.declare("x", ())
    site.permit("a")
    site.start(*PEERS, "x")
    site.ready(*PEERS, "x")
    cluster, backup = site.cluster_of(*PEERS), site.directory / "registry.backup"
    site.raftreg("backup", "create", backup, "--config", site.file("a"))
    path = site.upload("x", b"data")
    site.drained("x")
    site.kill("x")
    site.wipe(*PEERS)
    site.permit("a")  # by mistake
    site.start(*PEERS)
    site.ready(*PEERS)
    for number in range(12):  # more changes than the zone has seen
        site.raftreg("project", "set", f"p{number}", "--images", "1", "--config", site.keys)
    site.start("x")
    site.until("x", lambda: f"this zone belongs to {cluster}" in str(site.status("x").get("errors")))
    site.upload("x", b"more")
    assert (site.ask("x", path), site.images()) == ((200, b"data"), 0)

    site.wipe(*PEERS)
    before = site.file("b").read_text()
    site.raftreg("restore", backup, site.file("b"), "--yes")
    site.start(*PEERS)
    site.ready(*PEERS)
    site.until("x", lambda: site.images() == 2)
    assert (site.cluster_of(*PEERS), site.file("b").read_text()) == (cluster, before)


def test_empty_members_need_a_request_that_counts_once_whatever_their_setting_says(site):
    for name in (*PEERS, *GATEWAYS):
        settings = read_toml(site.file(name))
        settings.get("group", settings)["bootstrap"] = True
        site.file(name).write_text(to_toml(settings))
    for members in (PEERS, GATEWAYS):
        site.start(*members)
        for name in members:
            site.waits(name, f"bootstrap` at {members[0]}. Don't if")
        site.permit(members[0])
        site.ready(*members)
    cluster, backup = site.cluster_of(*PEERS), site.directory / "registry.backup"
    site.raftreg("backup", "create", backup, "--config", site.file("a"))
    site.permit("a", "x")  # too late to count
    for members, store in ((GATEWAYS, "replica"), (PEERS, "store")):
        site.kill(*members)
        for name in members:
            shutil.rmtree(site.volume(name) / store)
        site.start(*members)
        site.waits(members[0], "all peers are empty")
    assert "a waits: all peers are empty" in raftreg("status", "--config", site.file("a"), status=1)
    assert "bootstrap` at x" in run_main(zonegw_main, "status", "--config", site.file("x"), status=1)
    assert "run this at a" in raftreg("bootstrap", site.file("b"), status=1)

    site.kill(*PEERS, *GATEWAYS)
    (site.keys / "b/tls").chmod(0o700)
    shutil.rmtree(site.keys / "b/tls")
    site.raftreg("certificate", "add", site.keys, f"--peer=b={site.at['b']['raft']},{site.at['b']['api']}")
    site.raftreg("restore", backup, site.file("a"), "--yes")
    site.start(*PEERS)
    site.ready(*PEERS)
    assert site.cluster_of(*PEERS) == cluster


@pytest.mark.release
def test_a_single_gateway_keeps_its_images_when_others_are_declared_beside_it(site):
    site.declare("z", ())
    site.permit("a")
    site.start(*PEERS, "z")
    site.ready("z")
    site.drained("z")
    site.kill(*PEERS)
    path = site.upload("z", b"only in the queue")
    site.processes["z"].stop()
    site.declare("z", GATEWAYS)
    site.declare("y", GATEWAYS, zone="fra")
    site.start(*GATEWAYS)
    site.waits("z", "y is configured as gateway ams-1 of zone fra")
    site.kill("y")
    site.declare("y", GATEWAYS)
    site.start("y")
    site.ready(*GATEWAYS)
    assert [site.ask(name, path) for name in GATEWAYS] == [(200, b"only in the queue")] * 3

    site.kill("x")
    site.zonegw("peer", "remove", "x", "--force", "--config", site.file("z"))
    site.wipe("x")
    site.start("x")
    site.ready("x")
    site.wipe("x")
    site.start("x", *PEERS)
    site.ready("x")
    site.drained("x")
    assert (site.status("x")["group"]["voters"], site.images()) == (3, 1)


@pytest.mark.parametrize("rounds", [2, pytest.param(50, marks=[pytest.mark.release, pytest.mark.timeout(1200)])])
def test_members_that_start_at_once_and_are_killed_meanwhile_form_one_cluster(site, seed, rounds):
    chance, names, clusters = random.Random(seed), [*PEERS, *GATEWAYS], set()
    for _ in range(rounds):
        site.wipe(*names)
        site.permit("a", "x")
        site.start(*chance.sample(names, len(names)))
        for victim in chance.choices(names, k=6):
            # Founding takes a moment only, so most kills wait for one of its steps.
            watched = chance.choice(PEERS if victim in PEERS else GATEWAYS)
            step = site.store(watched) / "store" / chance.choice(("empty-disk", "lock.mdb", "data.mdb"))
            wait_until(step.exists, chance.uniform(0, 1), 0.001)
            site.kill(victim)
            site.start(victim)
        site.ready(*names)
        clusters |= {site.cluster_of(*PEERS), site.cluster_of(*GATEWAYS)}
        site.upload(chance.choice(GATEWAYS), b"data")
    assert len(clusters) == 2 * rounds
    assert not [name for name in names if "votes again" in site.log(name)]
