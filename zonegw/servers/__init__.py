"""`zonegw server`: backs up a zone's servers, and brings them back in another zone. No gateway imports this package.

nightly       one run of the backup, over all servers
selection     which servers it chooses, and its other options
backing_up    the backup of one server
hosts         compute hosts that are down, stuck or bare metal
deleted       servers that Nova no longer lists, and the expiry of their backups
rotation      which images are the command's own backups
retention     which recovery points are kept, and why
findings      what the run reports to the registry
restoring     builds the servers of a plan; drills
plan          which backup of which server, and what is missing
offers        what each project may use in this zone
matching      flavors, networks and security groups, by name or by the map
backups       what the gateway lists
description   a server in the properties of its backup
cloud         Keystone, Nova, Neutron and the gateway, as the operator or as a project
work          outcomes, threads and waiting
"""
