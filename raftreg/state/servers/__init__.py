"""Servers in the state: which images are their backups, which copies stay, and whether each server can come back.

The registry knows a server only by its backups. From feature level 5 on, each write of a backup updates its server's
row, two indexes and the sums, so no report reads all servers. A server's *key* is a hash of its ID and of its project.
A *group* is the servers with the same zone, state and zones of their copy; a *scope* is all servers, or a project's.

| `Y`, then | value |
|---|---|
| `s`, key | numbers of its backups; its last copies; its group and the time of its copy; its last drill, if any |
| `g`, scope, group | how many servers; for the scope of all, also what the group is |
| `a`, scope, group, time of the copy, key | nothing: the index by age |
| `h`, hour | how many servers have their copy from that hour |
| `u`, key | when its newest backup was made, if that was deleted without giving up the server |
| `k`, zone, 0, number | a kept copy (`kept`) |
| `d`, zone | what the zone doubts of its copies |
| `v`, zone | when its scrub has last verified each data store |
| `p`, zone | where its data stores are (`raftreg.state.places`) |
| `w`, scope | from where on servers must be judged again |
"""
