---
- name: Require machines
  ansible.builtin.import_playbook: require_machines.yml

- name: Prepare all machines
  # The third group is optional, and Ansible warns of a group that the inventory lacks.
  hosts: &machines raftreg_peers:raftreg_gateways{{ ':raftreg_backup_hosts' if 'raftreg_backup_hosts' in groups else '' }}
  gather_facts: false
  any_errors_fatal: true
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
      ansible.builtin.script: >-
        install.sh python3 {{ 'python3-venv' if package.python else '' }}
        {{ cloud.gateways[inventory_hostname].packages | default([]) | join(' ') }}
      register: installed
      changed_when: "'Installing' in installed.stdout"

    - name: Install the package
      ansible.builtin.import_tasks: tasks/package.yml
      when: package.is_outdated and not package.is_in_use

    - name: Stop the empty members of a cluster that begins, which may wait with another list
      ansible.builtin.systemd: {name: "{{ item }}", state: stopped}
      loop: "{{ beginning | map(attribute='unit') | list }}"
      when: package.is_in_use or not package.is_outdated

    - name: Change the peers
      ansible.builtin.import_tasks: tasks/voters.yml
      when: cloud.changes_peers

    - name: Turn off the peers that were removed
      ansible.builtin.systemd: {name: "raftreg@{{ item }}", state: stopped, enabled: false}
      loop: "{{ cloud.removed_peers[inventory_hostname] }}"

    - name: Configure the peers
      ansible.builtin.import_tasks: tasks/peer.yml
      when: inventory_hostname in cloud.peers

    - name: Configure the gateways
      ansible.builtin.import_tasks: tasks/gateway.yml
      when: inventory_hostname in cloud.gateways

    - name: Refuse to bootstrap the registry a second time
      ansible.builtin.fail:
        msg: >-
          No peer has data in this run, and no other peer responds, but this cloud had a registry. The peers are
          configured, and were not started. Mount their disks and run without --limit, or restore a backup with
          -e raftreg_restore=FILE. For an empty registry, as after an interrupted first run, see "Lost disks" in
          ansible.md of the manual.
      when: cloud.voters.is_lost
      run_once: true  # noqa: run-once[task]

    - name: Bootstrap or restore
      ansible.builtin.import_tasks: tasks/begin.yml

    # All new members run before the first restart: a group waits for them.
    - name: Start the peers
      ansible.builtin.systemd: {name: "raftreg@{{ peer.name }}", state: started, enabled: true}
      when: inventory_hostname in cloud.peers

    - name: Add and restrict the zones, before a new gateway loads the catalogue
      ansible.builtin.import_tasks: tasks/restrictions.yml
      when: cloud.may_add_zones or cloud.restrictions | length > 0

    - name: Start the gateways
      ansible.builtin.systemd: {name: zonegw, state: started, enabled: true}
      when: inventory_hostname in cloud.gateways

    # No handler: an interrupted run would forget it.
    - name: Reload HAProxy if its files have changed
      ansible.builtin.shell: |
        cd /etc/haproxy
        is_loaded() { [ ! -e $1 ] || [ .loaded -nt $1 ]; }
        is_loaded haproxy.cfg && is_loaded images.pem && is_loaded gateways.pem && exit
        systemctl reload haproxy && touch .loaded && echo reloaded
      register: proxy
      changed_when: proxy.stdout != ''
      when: inventory_hostname in cloud.gateways

    - name: Tell the gateway which certificate HAProxy has loaded
      ansible.builtin.copy:
        content: "{{ proxy_certificates }}"
        dest: /etc/zonegw/proxy-cert.pem
        owner: zonegw
        group: zonegw
        mode: "0644"
      diff: false
      when: inventory_hostname in cloud.gateways

- name: Replace the package where the operating system has changed, one machine at a time
  hosts: raftreg_peers:raftreg_gateways
  gather_facts: false
  serial: 1
  vars_files: [vars/names.yml]
  tasks:
    - name: Replace the package
      ansible.builtin.include_tasks: tasks/replace_package.yml
      when: package.is_outdated and package.is_in_use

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
      register: registry

    - name: Record the cluster and its epoch, for a restore
      ansible.builtin.copy:
        content: "{{ registry.cluster | to_json }}\n"
        dest: "{{ cloud.secrets }}/founded"
        mode: "0600"
      delegate_to: localhost
      run_once: true  # noqa: run-once[task]
      vars: {ansible_become: false}

    # Years are left for another attempt, so a failure does not stop the run.
    - name: Renew the certificate of the operator
      ansible.builtin.command: >-
        raftreg certificate renew {{ operator }} --tls {{ (cloud.secrets ~ '/registry/clients/operator/tls') | quote }}
      register: renewed
      changed_when: renewed.rc == 0
      ignore_errors: true
      when: cloud.renewals.operator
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
      raftreg.cloud.service:  # The module `uri` of Debian 12 fails with the Python of Debian 13.
        name: zonegw
        state: reachable
        url: https://{{ item }}:9292/healthcheck
        wait_s: "{{ cloud.wait_s }}"
      loop: "{{ [gateway.host, zone.host] | unique }}"

    - name: Put the endpoints into Keystone's catalogue
      raftreg.cloud.keystone:
        login: "{{ zone.login }}"
        admin_password: "{{ raftreg_admin_password | string }}"
        endpoints: "{{ zone.endpoints }}"
      when: zone.login is defined and inventory_hostname == zone.first

    - name: Show what the clients of the zone need
      ansible.builtin.debug: {msg: "{{ zone.advice }}"}
      when: inventory_hostname == zone.first

    # The module `command` would expand $NAME in a tag.
    - name: Set the replication rules  # noqa: command-instead-of-shell run-once[task]
      ansible.builtin.shell: >-
        raftreg rule set {{ operator }} --json --no-count {{ '--yes' if raftreg_accept_loss | default(false) | bool else '' }}
        {{ '--dry-run' if ansible_check_mode else '' }} {{ cloud.rules[item] | map('quote') | join(' ') }}
        -- {{ item | quote }}
      loop: "{{ cloud.rules | list }}"
      register: rule
      changed_when: rule.rc == 0 and (rule.stdout | from_json).changed
      check_mode: false
      delegate_to: localhost
      run_once: true
      vars: {ansible_become: false}

- name: Run the backups of each zone on one machine, and configure the monitoring
  hosts: *machines
  gather_facts: false
  any_errors_fatal: true
  vars_files: [vars/names.yml]
  tasks:
    - name: Schedule the backups of servers
      ansible.builtin.import_tasks: tasks/backups.yml

    # By delegation, so that a run with --limit also updates the targets.
    - name: Configure the monitoring hosts
      ansible.builtin.include_tasks:
        file: tasks/monitoring.yml
        apply: {run_once: true}
      loop: "{{ cloud.monitoring.hosts }}"
      loop_control: {loop_var: monitor, label: "{{ monitor.host }}"}
      run_once: true  # noqa: run-once[task]
