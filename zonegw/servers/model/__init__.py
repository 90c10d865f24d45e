"""The model of a saved server, which the backup writes and the restore reads. Nothing here sends a request.

backups      the images that hold a server's disks
description  the basic settings that each backup records: flavor, addresses, tags and metadata
details      the compressed extension of the description: ports, volumes and the project's topology
topology     networks, routers, groups and ports, as the details record them
volumes      a volume, as the details record it
secret_forms recognises the usual forms of secrets in free text
rollbacks    the progress and the result of a rollback, as reserved properties record them
retention    which recovery points are kept, and why
"""
