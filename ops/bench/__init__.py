"""Benchmarks: `make bench` measures against an earlier release, etcd, PostgreSQL and Glance.

See docs/performance.md.

A *work* is an operation that clients repeat, such as a create. A *turn* is one measurement of one work on one system.
The systems take turns, and the median counts.

parts        what a run consists of: comparisons in turns, drain, backups, failover
targets      figures, targets and the verdict
report       tables and plots
load         a turn of load, and what the servers use meanwhile
wrk          a turn of reads by wrk
calls        the Python calls for each kind of request
counted      runs a server, and counts its calls
shortcuts    what each use of aiohttp's internals for speed gains
drain        a turn of the drain after an outage
baseline     installs and runs the earlier release
data         uploads and downloads
dedup        what backups cost in deduplicating stores
registry     requests to the registry
images_api   requests to a gateway or to Glance
etcd         runs etcd, and the requests to it
postgresql   runs PostgreSQL, alone or with two standbys, and the requests to it
glance       runs Glance on PostgreSQL
programs     finds, installs and runs their programs
empty_server a server that does nothing, as the bound for aiohttp
distance     latency and throughput with delay between the peers
wan          drain, first copy and prefetch on packet-level links
routes       the cost of each route and reading command, and floods of the costliest
faults       the longest pause of writes under faults, beside etcd
"""
