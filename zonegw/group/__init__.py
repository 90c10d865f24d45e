"""The gateways of one zone as a Raft group: together they are what a single gateway is. See DESIGN.md here."""
