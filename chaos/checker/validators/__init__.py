"""Checks of a history, one module for each subject. Labels such as P3 name guarantees in docs/guarantees.md.

commits     P1: the changefeed has each write that the registry acknowledged
quorum      P1, P2: peers without a quorum acknowledge nothing
numbers     P3: image numbers are unique and increase
contents    attributes and data of images
retries     P4: a retried request applies once
sessions    P7: clients read their own writes, and reads are monotonic
access      P7, P8: each response shows what its caller may see, and withdrawn access never returns
offline     P6: a partitioned zone serves requests
feeds       the changefeed is complete, in order and filtered
catalogues  zones list what the registry has, and park only conflicting writes
staleness   the reported staleness is correct
peers       all peers hold the same state
milestones  the cluster makes progress in the core situations, and recovers after each fault
groups      each gateway of a zone serves all images, and files have enough copies
servers     P12: a server that was reported safe can be restored
catch_up    P13: a connected zone catches up in time
overload    P14: useful throughput holds during and after overload
availability  healthy parts keep serving during a gray fault
night       under heavy load, no request fails unless its gateway is killed
dedup       each zone serves replicated backups from its own data store
"""
