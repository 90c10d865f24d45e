"""A peer's store: one LMDB environment with its identity, Raft log and replicated state. Also snapshot files."""
