"""A project's networks, routers, security groups, server groups and ports, in backups and in the target zone.

topology    their records
inventory   reads them from Neutron and Nova
twins       which resource of the target stands for which of the source
firewall    compares the rules of security groups
lacking     what the target lacks
ports       the ports that a server will get
comparison  how they differ from its old ports
creating    creates resources, with a member's rights

Only `inventory` and `creating` send requests.
"""
