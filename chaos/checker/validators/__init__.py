"""Checks of a history, one module for each subject. Labels such as P3 name promises in docs/guarantees.md.

numbers     P3: image numbers are unique and increase
contents    attributes and data of images
retries     P4: a retried request applies once
sessions    P7: clients read their own writes, and reads are monotonic
privacy     P8: other tenants see only shared images
offline     P6: an isolated zone serves requests
feeds       the changefeed is complete, in order and filtered
staleness   the reported staleness is correct
peers       all peers hold the same state
groups      each gateway of a zone serves all images, and files have enough copies
servers     P12: a server that was reported safe can be restored
catch_up    P13: a connected zone catches up in time
overload    P14: useful throughput holds during and after overload
availability  healthy parts keep serving during a gray fault
night       under heavy load, no request fails unless its gateway is killed
dedup       each zone serves replicated backups from its own data store
"""
