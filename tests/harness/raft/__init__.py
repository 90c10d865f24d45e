"""Raft clusters, simulated and real."""
