---
- name: Require machines
  ansible.builtin.import_playbook: require_machines.yml

# It connects only to the gateways of that zone. A zone that is lost has none in the inventory.
- name: Retire the zone raftreg_retire
  hosts: raftreg_peers:raftreg_gateways
  gather_facts: false
  any_errors_fatal: true
  vars_files: [vars/names.yml]
  tasks:
    - name: Check that other zones have its image data
      raftreg.cloud.plan: {retire: true}
      register: cloud
      run_once: true  # noqa: run-once[task]

    - name: Start the gateways, which may have pending writes; delete the line of a machine that is lost
      ansible.builtin.systemd: {name: zonegw, state: started}
      when: inventory_hostname in cloud.retiring and cloud.must_drain

    - name: Wait until no write is pending or parked
      raftreg.cloud.service: {name: zonegw, state: drained, wait_s: "{{ 0 if ansible_check_mode else cloud.wait_s }}"}
      when: inventory_hostname in cloud.retiring and cloud.must_drain

    - name: Close the zone
      when: inventory_hostname in cloud.retiring and cloud.must_drain and not ansible_check_mode
      block:
        - name: Stop HAProxy, so that no more writes arrive
          ansible.builtin.systemd: {name: haproxy, state: stopped}

        - name: Wait for the last writes
          raftreg.cloud.service: {name: zonegw, state: drained, wait_s: "{{ cloud.wait_s }}"}
          register: status
          ignore_errors: true

        - name: Check the images of the last writes too
          raftreg.cloud.plan: {retire: true}
          register: checked
          ignore_errors: true

    - name: Leave the zone open if something would be lost
      when:
        - inventory_hostname in cloud.retiring
        - (cloud.retiring | map('extract', hostvars, 'status') | select('failed') | list
           + cloud.retiring | map('extract', hostvars, 'checked') | select('failed') | list) != []
      block:
        - name: Start HAProxy again
          ansible.builtin.systemd: {name: haproxy, state: started}

        - name: Refuse the retirement
          ansible.builtin.fail:
            msg: The zone keeps running. {{ checked.msg | default(status.msg) | default('') }}

    - name: Stop the services of the zone for good
      ansible.builtin.systemd: {name: "{{ item }}", state: stopped, enabled: false}
      loop: [zonegw-server-backup.timer, haproxy, zonegw]
      when: inventory_hostname in cloud.retiring

    - name: End the zone in the registry
      delegate_to: localhost
      run_once: true  # noqa: run-once[task]
      vars: {ansible_become: false}
      block:
        # The tasks above have found that nothing is lost, or raftreg_accept_loss has accepted it.
        - name: Retire the zone when its lease has ended
          ansible.builtin.command: >-
            raftreg zone retire {{ operator }} {{ cloud.zone }} --new-home {{ cloud.new_home }}
            {{ '--dry-run' if ansible_check_mode else '--yes' }}
          register: retired
          until: retired is succeeded
          retries: 12
          delay: 5
          changed_when: true
          check_mode: false

        - name: Forget the machines of the zone
          ansible.builtin.file: {path: "{{ cloud.secrets }}/zones/{{ cloud.zone }}/machines", state: absent}

        - name: Show the report
          ansible.builtin.debug: {var: retired.stdout_lines}
