---
# Short names for parts of `cloud`, which the action `plan` returns.
peer: "{{ cloud.peers[inventory_hostname] }}"
gateway: "{{ cloud.gateways[inventory_hostname] }}"
zone: "{{ cloud.zones[gateway.zone] }}"
ansible_pipelining: true
