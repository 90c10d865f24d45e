"""`make bench ARGS=dedup`: what backups cost in deduplicating stores, measured from outside of the gateways.

run          the size of a run, and its works
night        a further backup and its copy, in S3
volume       two backups of a large volume that is 90 % empty
sweep        the requests of garbage collection, with few backups and with many
series       a week of a real server beside restic, and what compressed qcow2 costs
rollout      the bytes on the link for two builds of a real base image
memory       peak memory beside a plain gateway
ageing       a year of backups and copies, against their first week
nights       runs those nights in stores that count
server_year  runs a real database server from day to day
backup       the costs of one backup and its copy
debian       builds the real disks
zones        starts the zones, and is their client
s3           SeaweedFS behind a relay that counts
"""
