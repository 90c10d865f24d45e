"""`make cloud`: two zones on this machine, each with Keystone, Placement, Nova, Neutron, Cinder, libvirt and qemu.

__main__   the command: checks the machine, plays the story, or leaves the cloud to the user
prompt     the commands of a user who tries the cloud
story      what an operator and a tenant do, and the expected results
user       a tenant or an administrator with the `openstack` command
opening    starts a cloud, with a flavor, an image and a replication rule
cloud      has all parts; partitions, heals and destroys zones
identity   the Keystones, their users and catalogues
nova       Placement and Nova of one zone; `serve` runs them in the environment of OpenStack
services   Neutron and Cinder of one zone
ovn        OVN's control plane, an optional backend of Neutron
libvirt, mariadb, guest, machine      what Nova needs
drivers, unwired, stand_in            what differs from a real cloud
"""
