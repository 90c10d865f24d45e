"""A zone of several gateways: a Raft group behind a balancer."""
