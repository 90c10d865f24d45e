---
# Three peers, a group of three gateways in the zone ams, and one gateway in fra. A machine may be in both lists.
# All variables: /usr/share/doc/raftreg/guide/ansible.md
all:
  vars:
    ansible_user: root
    # Each zone but the first needs the IDs of its projects, or `unrestricted` for all projects.
    # raftreg_restrictions: {fra: [PROJECT_ID]}
    raftreg_rules:
      backups: {property: image_type=backup, copies: 2, keep: 7d}

raftreg_peers:
  hosts:
    a: {ansible_host: 10.0.0.1}
    b: {ansible_host: 10.0.0.2}
    c: {ansible_host: 10.0.0.3}
  vars:
    raftreg_peer_settings:
      backup: {directory: /var/backups/raftreg, every_s: 3600}

raftreg_gateways:
  hosts:
    ams1: {ansible_host: 10.0.1.1, raftreg_zone: ams}
    ams2: {ansible_host: 10.0.1.2, raftreg_zone: ams}
    ams3: {ansible_host: 10.0.1.3, raftreg_zone: ams}
    fra1: {ansible_host: 10.0.2.1, raftreg_zone: fra}
  vars:
    raftreg_keystone_url: https://keystone.{{ raftreg_zone }}.example:5000/v3
    raftreg_admin_password: "{{ lookup('env', 'OS_PASSWORD') }}"
    # The backups of deleted servers stay for ever, unless you add `expire_deleted: 30d` or the like.
    raftreg_server_backups: {keep: 7}
    raftreg_gateway_settings:
      stores:
        - {name: images, type: filesystem, directory: /srv/images, deduplicate: true}
