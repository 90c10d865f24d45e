"""Raft consensus for one voter or observer. It opens no sockets and treats the replicated state as opaque.

`node` runs the ticks. Its parts share `status` (term, role, links) and `mailbox` (messages in and out):

- `engine`: the adapter for pysyncobj; `transport`, `journal` and `snapshots` replace parts of that library
- `elections`, `recovery`, `hellos`, `positions`, `position_reports`, `voter_set`: who may vote and lead
- `membership`, `membership_changes`: the voters and learners, and how they change
- `pace`, `slowness`, `pace_reports`: timeouts that fit the slowest disk; which voters are slow
- `read_index`, `read_rounds`: linearizable reads and staleness
- `digests`, `damage`, `scrub`: detection of a corrupt state
- `observers`, `observer_node`, `append_window`, `snapshot_spool`, `storage_reports`: read replicas, lagging peers
  and full disks
- `messages`, `clock`: types of all messages; the clock
"""
