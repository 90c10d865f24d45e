"""Simulated clusters: the product's peers and gateways in one process, with simulated clocks, network and disks.

A *schedule* is one simulated run, in which a seed determines every event and fault.

__main__   `make sim`: seeds, table, verdict
runs       schedules on all cores, and their totals
schedule   one seed: parameters, events, faults, convergence
faults     one function for each kind of fault
checker    checks after every event, of every response, and at the end
ablations  disables safety rules of the product, to prove that schedules detect their absence
world      clock, random numbers, processes, trace
network    byte streams between processes; `rpc`: requests to a peer's API
processes  registry peers and their disks; `clients` and `gateways` use them
group      schedules of a zone's group of gateways, in the same world
loop       the event loop of one simulated process
declared   schedules of voters that bootstrap from static membership
voters     a Raft cluster that a test drives step by step; `state`: a state machine without Raft
"""
