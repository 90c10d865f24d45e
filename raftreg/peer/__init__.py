"""One running peer without its HTTP API: ticks, proposals, reads, leadership, and the tasks of a leader.

Each duty that can be tested alone is a module, which is why this package has so many.
"""
