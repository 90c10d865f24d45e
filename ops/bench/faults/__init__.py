"""The longest pause of writes under each fault, for the registry and for etcd. docs/performance.md has the method.

network    machines in network namespaces around a router, with name servers and packet filters
clusters   three voters of either system on such machines
injection  the faults, which act on both systems from outside
writer     the client, which is the same for both systems
run        the trials, and their figures
"""
