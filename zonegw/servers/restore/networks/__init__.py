"""Plans and creates a project's networks, routers, security groups, server groups and ports in the target zone.

The *source* is the project's topology in a backup, and the *target* is its topology in this zone. Variables named `old`
hold resources of the source, and those named `new` hold existing or planned resources of the target.

counterparts       finds the resource of the target that stands for a resource of the source
firewall           compares the rules of security groups
missing_resources  plans the resources that the target lacks
backend_limits     adapts ports to OVN, and warns of the limits of OVN and distributed routers
ports              plans a server's ports and floating IPs
comparison         reports how a planned port differs from the old port
creation           creates the planned resources; no other module here sends requests
"""
