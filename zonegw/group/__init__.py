"""The gateways of one zone as a Raft group: together they are what a single gateway is (docs/design/groups.md)."""
