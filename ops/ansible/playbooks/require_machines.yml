---
# Ansible only warns of an inventory that it can't read, and would end with success.
- name: Require an inventory
  hosts: localhost
  gather_facts: false
  tasks:
    - name: Require machines
      ansible.builtin.fail:
        msg: The inventory has no machines in raftreg_peers and raftreg_gateways. Check -i, and read the warnings above.
      when: groups.get('raftreg_peers', []) + groups.get('raftreg_gateways', []) == []
