"""Runs the gateways of one zone as a Raft group that behaves like a single gateway (docs/design/groups.md)."""
