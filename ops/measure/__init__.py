"""What `make bench`, `make soak` and `make backup-load` share.

runner         runs a measurement: environment, time limit, signals, errors
driver         sends every load, and records the responses
connections    HTTP and gRPC clients that cost little
stream_client  the same for image data
bare_server    a server that does nothing, as the bound for aiohttp
latencies      quantiles
processor      CPU time of the peers
worker         processes that are controlled by JSON lines
retired        former names of runs, and what took their place
"""
