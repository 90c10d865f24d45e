---
- name: Require machines
  ansible.builtin.import_playbook: require_machines.yml

- name: Prepare all machines
  hosts: raftreg_peers:raftreg_gateways
  gather_facts: false
  any_errors_fatal: true
  force_handlers: true
  vars_files: [vars/names.yml]
  tasks:
    - name: Compare the machines with the inventory
      ansible.builtin.import_tasks: tasks/plan.yml

    - name: Make authorities, certificates and passwords
      ansible.builtin.import_tasks: tasks/secrets.yml
      delegate_to: localhost
      run_once: true  # noqa: run-once[task]
      vars: {ansible_become: false}

    - name: Install Python and HAProxy
      ansible.builtin.script: install.sh python3 {{ cloud.gateways[inventory_hostname].packages | default([]) | join(' ') }}
      register: installed
      changed_when: "'Installing' in installed.stdout"

    - name: Install the package
      ansible.builtin.import_tasks: tasks/package.yml
      when: inventory_hostname in cloud.outdated

    - name: Configure the peers
      ansible.builtin.import_tasks: tasks/peer.yml
      when: inventory_hostname in cloud.peers

    - name: Configure the gateways
      ansible.builtin.import_tasks: tasks/gateway.yml
      when: inventory_hostname in cloud.gateways

    - name: Refuse to found the registry a second time
      ansible.builtin.fail:
        msg: >-
          No peer has data, but this cloud had a registry. The peers are prepared, and were not started. Mount their
          disks, or run `raftreg restore BACKUP /var/lib/raftreg/NAME` at one of them, as backup.md of the manual
          describes; then run this playbook again.
      when: cloud.registry_is_lost
      run_once: true  # noqa: run-once[task]

    # All new members run before the first restart: a group waits for them.
    - name: Start the peers
      ansible.builtin.systemd: {name: "raftreg@{{ peer.name }}", state: started, enabled: true}
      when: inventory_hostname in cloud.peers

    - name: Start the gateways
      ansible.builtin.systemd: {name: zonegw, state: started, enabled: true}
      when: inventory_hostname in cloud.gateways

  handlers:
    - name: Reload HAProxy
      ansible.builtin.systemd: {name: haproxy, state: reloaded}

- name: Restart the peers whose configuration has changed, one at a time
  hosts: raftreg_peers
  gather_facts: false
  serial: 1
  vars_files: [vars/names.yml]
  tasks:
    - name: Restart the peer, and wait until the registry is healthy
      raftreg.cloud.service:
        name: raftreg@{{ peer.name }}
        state: restarted
        wait_s: "{{ cloud.wait_s }}"
      when: peer_configuration.needs_restart

- name: Wait for the registry
  hosts: raftreg_peers
  gather_facts: false
  any_errors_fatal: true
  vars_files: [vars/names.yml]
  tasks:
    - name: Wait until the peers are healthy
      raftreg.cloud.service:
        name: raftreg@{{ peer.name }}
        state: healthy
        wait_s: "{{ cloud.wait_s }}"

    - name: Note that the registry exists
      ansible.builtin.copy:
        content: "While this file exists, raftreg.cloud.deploy starts no peers that are all empty.\n"
        dest: "{{ cloud.secrets }}/founded"
        mode: "0600"
      delegate_to: localhost
      run_once: true  # noqa: run-once[task]
      vars: {ansible_become: false}

- name: Restart the gateways whose configuration has changed, one at a time
  hosts: raftreg_gateways
  gather_facts: false
  serial: 1
  vars_files: [vars/names.yml]
  tasks:
    - name: Restart the gateway, and wait until its zone is healthy
      raftreg.cloud.service:
        name: zonegw
        state: restarted
        wait_s: "{{ cloud.wait_s }}"
      when: gateway_configuration.needs_restart

- name: Open the zones
  hosts: raftreg_gateways
  gather_facts: false
  any_errors_fatal: true
  vars_files: [vars/names.yml]
  tasks:
    - name: Wait until the gateways are healthy
      raftreg.cloud.service:
        name: zonegw
        state: healthy
        wait_s: "{{ cloud.wait_s }}"

    - name: Note the machines of the zone
      ansible.builtin.copy:
        content: "{{ zone.machines | join(' ') }}\n"
        dest: "{{ zone.secrets }}/machines"
        mode: "0600"
      when: inventory_hostname == zone.first
      delegate_to: localhost
      vars: {ansible_become: false}

    - name: Ask HAProxy at this machine's address, and at raftreg_zone_address
      ansible.builtin.uri:
        url: https://{{ item }}:9292/healthcheck
        validate_certs: false  # The machine need not trust the certificate, whose names the plan has checked.
        use_proxy: false
      loop: "{{ [gateway.host, zone.host] | unique }}"
      register: answer
      until: answer is succeeded
      retries: 10
      delay: 2

    - name: Put the endpoints into Keystone's catalogue
      raftreg.cloud.keystone:
        login: "{{ zone.login }}"
        admin_password: "{{ raftreg_admin_password | string }}"
        endpoints: "{{ zone.endpoints }}"
      when: zone.login is defined and inventory_hostname == zone.first

    - name: Schedule the backups of servers
      ansible.builtin.import_tasks: tasks/backups.yml

    # The module `command` would expand $NAME in a tag.
    - name: Set the replication rules  # noqa: command-instead-of-shell run-once[task]
      ansible.builtin.shell: >-
        raftreg rule set --config {{ (cloud.secrets ~ '/registry') | quote }} --json --no-count
        {{ '--dry-run' if ansible_check_mode else '' }} {{ cloud.rules[item] | map('quote') | join(' ') }}
        -- {{ item | quote }}
      loop: "{{ cloud.rules | list }}"
      register: rule
      changed_when: rule.rc == 0 and (rule.stdout | from_json).changed
      check_mode: false
      delegate_to: localhost
      run_once: true
      vars: {ansible_become: false}
