"""Consensus of one voter or observer on its own disk, without sockets, and without knowledge of the replicated state.

`node` runs the ticks. Its parts share `status` (term, role, links) and `mailbox` (messages in and out):

- `engine`: pysyncobj, which no other module imports; `transport`, `journal`, `snapshots` are what it is connected to
- `elections`, `recovery`, `hellos`, `positions`, `position_reports`, `voter_set`: who may vote and lead
- `membership`, `membership_changes`: the voters and learners, and how they change
- `pace`, `slowness`, `pace_reports`: timeouts that fit the slowest disk; which voters are slow
- `read_index`, `read_rounds`: linearizable reads and staleness
- `digests`, `damage`, `scrub`: whether the state is sound
- `observers`, `observer_node`, `append_window`, `snapshot_spool`, `storage_reports`: what lagging or full peers get
- `messages`, `clock`: types of all messages; the clock
"""
