"""`make chaos WORKLOAD=night`: hundreds of transfers at once at a group of gateways, whose leader fails.

scenario   the phases of this "busy night", with their faults
clients    uploads and downloads that are never retried
cluster    the group with default settings, and what is measured at it
"""
