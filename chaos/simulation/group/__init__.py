"""Simulates a zone whose gateways are a Raft group (`zonegw.group`), with a registry of one voter.

schedule   one seed: parameters, events, faults, convergence
faults     one function for each kind of fault
operator   adds and removes peers
clients    writes at a leader, reads at any gateway
history    checks of the responses to clients, and of the registry against them
uploads    uploads whose steps are lost or repeated
rows       checks of the replicated rows
peers      gateways and witnesses with their disks; `uplink`: their client of the registry
"""
