"""Measured runs on real processes: `make soak ARGS=NAME` prints the figures as a JSON line, and a verdict.

runs        the runs, one module for each topic
decade      ten years on an accelerated clock
load        clients and servers for them
outcome     figures, violations and missed targets of a run
peers       clusters for a run, and the comparison of their peers
servers     single server processes, such as a gateway without a registry
releases    installed wheels, and a cluster that runs them
machines    fresh Debian machines with systemd
images      registries with many images
comparison  latencies of two servers of different size
watch       samples of databases and memory
"""
