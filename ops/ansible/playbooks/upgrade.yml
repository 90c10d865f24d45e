---
- name: Require machines
  ansible.builtin.import_playbook: require_machines.yml

# It needs only the two lists of machines, and reads all else from their files: they may have been set up by hand.
- name: Plan the upgrade
  # The third group is optional, and Ansible warns of a group that the inventory lacks.
  hosts: &machines raftreg_peers:raftreg_gateways{{ ':raftreg_backup_hosts' if 'raftreg_backup_hosts' in groups else '' }}
  gather_facts: false
  any_errors_fatal: true
  vars_files: [vars/names.yml]
  tasks:
    - name: Find the outdated machines
      ansible.builtin.import_tasks: tasks/plan.yml
      vars: {is_upgrade: true}

- name: Check the cloud
  hosts: raftreg_peers:raftreg_gateways
  gather_facts: false
  any_errors_fatal: true
  vars_files: [vars/names.yml]
  tasks:
    - name: Wait until all machines are healthy
      raftreg.cloud.service:
        state: healthy
        wait_s: "{{ cloud.wait_s }}"
      register: health

    - name: Require the feature level that the new release needs
      ansible.builtin.assert:
        that: health.level is none or health.level >= 8
        fail_msg: >-
          The registry is at feature level {{ health.level }}, and the new release needs level 8. Upgrade the cloud to
          0.6.0 and run `raftreg level raise` there; or see docs/guide/upgrade-older.md. Nothing was changed.
        quiet: true

    - name: Back up the registry
      vars:
        voters: "{{ health.units | select('match', 'raftreg@') | map('replace', 'raftreg@', '') | list }}"
        file: /var/backups/raftreg/before-{{ package.version.partition('+')[0] }}.backup
      ansible.builtin.command:
        argv: [raftreg, backup, create, "{{ file }}", --config, "/var/lib/raftreg/{{ voters[0] }}"]
        creates: "{{ file }}"
      when: package.is_outdated and voters | length > 0

    - name: Put the peers first, and the leaders of groups last
      ansible.builtin.add_host:
        name: "{{ item.host }}"
        groups: raftreg_upgrade_order
      loop: "{{ turns | sort(attribute='turn') }}"
      vars:
        machines: "{{ ansible_play_hosts | map('extract', hostvars, ['health', 'turn']) }}"
        turns: "{{ dict(ansible_play_hosts | zip(machines)) | dict2items('host', 'turn') }}"
      changed_when: false

- name: Upgrade one machine after the other
  hosts: raftreg_upgrade_order
  gather_facts: false
  serial: 1
  vars_files: [vars/names.yml]
  tasks:
    - name: Upgrade this machine
      ansible.builtin.import_tasks: tasks/replace_package.yml
      when: package.is_outdated

- name: Upgrade the machines that only run backups
  hosts: *machines
  gather_facts: false
  any_errors_fatal: true
  vars_files: [vars/names.yml]
  tasks:
    - name: Install the package
      ansible.builtin.import_tasks: tasks/package.yml
      when: package.is_outdated and inventory_hostname not in groups.raftreg_peers + groups.raftreg_gateways
