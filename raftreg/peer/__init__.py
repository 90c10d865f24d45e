"""One running peer without its HTTP API: ticks, proposals, reads, leadership, and the tasks of a leader.

Each duty that can be tested alone is a module, so there are more than fifteen.
"""
