"""`zonegw server restore`: plans the restore of a lost zone's servers, and then builds them or tries them in a drill.

Planning changes nothing:

plan              the plan of a whole run
options           what the operator has asked for
server_plan       the plan of one server
lookup            finds the one server or volume that an everyday command names
project_points    follows restored servers and moved volumes through a project's backups
copies            plans a copy beside the original
point_selection   chooses a server's recovery point
point_names       resolves --point, and checks --at
newer_backups     what newer backups show about shared groups and floating IPs
existing_servers  finds the servers that are restored already
offers            reads what each project may use in this zone
matching          chooses a server's flavor, ports and groups from that offer
volume_plan       chooses each volume's backup, type and availability zone
quota             counts the quota that the servers need
access            tries each project's token at the services

These modules carry out a plan:

servers           the restore
drill             the drill
builder           creates and deletes servers, for both
volumes           creates and deletes volumes, for both
downloads         bounds the GiB that Cinder downloads at once
key_pairs         gives a new server its tenant's key pair
network_setup     --create-networks
holds             keeps the chosen backups from being deleted
lease             keeps two restores out of the same project

`unattached_volumes` plans and restores volumes without a server.
The package `networks` plans and creates networks, groups and ports.
"""
