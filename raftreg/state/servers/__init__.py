"""Tracks Nova servers: which images are their backups, which copies are retained, and whether each can be restored.

The registry knows a server by its backups, and by its *finding*: its result in the zone's last backup run. A change of
either updates the server's row, two indexes and the totals, so no report reads all servers.

A server's *key* is a hash of its ID and project, and its *copy* is the recovery point that would restore it. A *group*
is the servers with the same zone, state and zones of their copy. A *scope* is either all servers or one project's. A
user *gives up* a server by deleting all its backups on purpose, which releases its last copies.

| row key, after the prefix `Y` | value |
|---|---|
| `s`, key | numbers of its backups; its last copies; its group and the time of its copy; its last drill, if any |
| `f`, key | its finding, with the zone |
| `m`, key | fingerprints of its deleted backups (`reuploads`) |
| `g`, scope, group | how many servers; for the scope of all, also what the group is |
| `a`, scope, group, time of the copy, key | nothing: the index by age |
| `h`, hour | how many servers have their copy from that hour |
| `b`, key | the group of a deleted server, and the number and sizes of its backups (`deleted_backups`) |
| `t`, scope, group | the totals of those numbers and sizes |
| `u`, key | the order of its newest backup, if that was deleted without giving up the server |
| `e`, key | the order of the last recovery point with several disks whose delete began on purpose |
| `x`, key, key | nothing: the first server's shared volumes are in the second's backups; `y` is the reverse |
| `n`, key, key | nothing: the first server was restored from the second (`lineage`); `o` is the reverse |
| `k`, zone, 0, number | a retained copy (`retained_copies`) |
| `d`, zone | the zone's health report on its copies |
| `l`, zone, 0, position, scope | nothing: the project can't log in to the zone (`missing_owners`) |
| `v`, zone | when its scrub has last verified each data store |
| `r`, zone | when its last backup run ended |
| `p`, zone | where its data stores are (`raftreg.state.copies.places`) |
| `w`, scope | the position from which servers must be re-evaluated |
"""
