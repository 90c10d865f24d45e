"""Clients that send requests while faults are injected. `known` lists the workloads by name.

workload         the interface: clients, and a final part after healing
recording        clients that record every operation in the history
images_api       the client of a zone's Images API
registry_load    a load of writes on the registry, also for tests and benchmarks
register         compare-and-set on a few images at the registry
registry_images  images at the registry, with repeated requests
image_set        images created, read and listed in every zone
ids              image numbers allocated by the registry
life             images created, renamed and deleted in one zone and read in another
conflict         images that two zones write at the same time
access           several projects read each other's images, while access is granted and withdrawn
access_client    the client that sends requests as any of these callers
access_matrix    every route, on an image in each typical state
access_requests  the routes that it tries
withdrawals      each way to withdraw access to an image, for a core situation
feed             consumers of the changefeed
data             image data with checksums, in two zones
backup           the backup job of a cloud (`backup_job`)
servers          backups that rotate under replication rules, until their zone is destroyed
group            uploads, imports and reads through the balancer of a group
restricted       a zone with a changing list of projects, beside the other workloads
nova_backups     backups with the requests and properties that Nova sends
"""
