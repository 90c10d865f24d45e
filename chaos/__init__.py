"""The chaos suite: injects faults into clusters of real or simulated processes, and checks the results.

alerts        real incidents under Prometheus and Alertmanager, whose notifications are checked
night         the "busy night": hundreds of concurrent transfers at a group whose leader fails
dedup         deduplicated and replicated backups: a run with its own cluster, clients and faults
defects       seeded defects of the product, and the command that shows which run catches each
publish       prints the results of a run, and writes its report
scenarios     one run of the suite: cluster, clients, faults, healing, checks
faults        ways to break a running cluster
workloads     clients that send requests during the faults
backlog       a zone on a packet-level link buffers backups, and catches up
final_state   reads the state of the cluster after healing
cluster       real processes, and the links between them
checker       checks histories and final states; sees plain data only
report        the result as an HTML page and a table
power_loss    rebuilds LMDB files as a power failure may leave them
simulation    schedules of faults on simulated clusters
fuzz          malformed and random input for the state machine, parsers and APIs
"""
