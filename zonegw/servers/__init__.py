"""`zonegw server`: backs up a zone's servers, and brings them back in another zone. No gateway imports this package.

backing_up    the nightly run, and its rotation
restoring     builds the servers of a plan; drills
plan          which backup of which server, and what is missing
offers        what each project may use in this zone
matching      flavors, networks and security groups, by name or by the map
backups       what the gateway lists
description   a server in the properties of its backup
cloud         Keystone, Nova, Neutron and the gateway, as the operator or as a project
work          outcomes, threads and waiting
"""
