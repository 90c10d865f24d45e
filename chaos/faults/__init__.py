"""Ways to break a running cluster. `known` lists them by name.

fault             the interface: `why_unavailable`, `aim`, `inject`, `observe`, `heal`, `observe_healed`
sequence          injects the faults of one run, in the order of `schedule`
situations        the core situations, with which each default run begins
milestones        waits until clients or the cluster have reached a goal
power_loss        all processes lose their unsynced writes
kill              SIGKILL, also under a measured load
pause             SIGSTOP
partition         links that are cut
slow_links        links with delay, low throughput or short cuts
disk_and_clock    slow syncs and wrong clocks, by a preloaded library (`disturbance.c`)
full_disk         an LMDB environment on a full disk
stores            wiped, rolled-back and corrupt LMDB environments of peers
rolled_back_zone  a rolled-back database of a gateway
poisoned_message  malformed and extreme commands from a gateway
rebuilds          the registry restored from a backup, or with other voters
operations        stops, leadership transfers and backups
group             failures and restarts of a group's gateways
gray              parts that are impaired but not down, with a check that the others keep serving
"""
