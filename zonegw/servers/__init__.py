"""`zonegw server`: backs up a zone's servers, and brings them back in another zone. No gateway imports this package.

nightly       one run of the backup, over all servers
selection     which servers it chooses, and its other options
backing_up    the backup of one server
new_point     the images of a recovery point that is being made
hosts         compute hosts that are down, stuck or bare metal
deleted       servers that Nova no longer lists, and the expiry of their backups
rotation      which images are the command's own backups
retention     which recovery points are kept, and why
findings      what the run reports to the registry
describing    gathers what a backup says of its server
lease         keeps two restores out of one project
processes     whether another run was killed
preparing     creates the networks of a plan
key_pairs     gives a new server its key pair
restoring     builds the servers of a plan; drills
plan          which servers are restored, and what is missing
choice        the recovery point of one server
offers        what each project may use in this zone
matching      what a server gets in this zone, and how that differs
networks      ports, networks, routers and groups
volumes       snapshots, uploads and restored volumes
backups       what the gateway lists
description   a server in the properties of its backup
details       its ports, its volumes and its project's networks, in further properties
cloud         Keystone, Nova, Neutron, Cinder and the gateway, as the operator or as a project
work          outcomes, threads and waiting
"""
