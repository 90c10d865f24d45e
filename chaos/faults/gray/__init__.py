"""Gray faults: a part is impaired but not down, and the healthy parts must keep serving.

fault         the base classes
probes        the services that must go on, and the clients that try them
voters        one interface for the voters of the registry and of a group
dns           slow and failing name lookups
slow_leader   a leader with little CPU time, or with slow syncs
disks         full, hung and read-only disks
"""
