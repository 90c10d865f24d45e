"""Ways to break a running cluster. `known` lists them by name.

fault             the interface: `available`, `aim`, `inject`, `observe`, `heal`
sequence          injects the faults of one run, in the order of `schedule`
kill              SIGKILL, also under a measured load
pause             SIGSTOP
partition         links that are cut
slow_links        links with delay, low throughput or short cuts
disk_and_clock    slow syncs and wrong clocks, by a preloaded library (`disturbance.c`)
full_disk         a store on a full disk
stores            wiped, rolled-back and damaged stores of peers
rolled_back_zone  a rolled-back store of a gateway
rebuilds          the registry restored from a backup, or with other voters
operations        stops, leadership transfers and backups
group             one gateway of a zone that has several
gray              parts that half work, with a check that the others keep serving
"""
