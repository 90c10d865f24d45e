---
# The order matters: see plugins/plugin_utils/membership.py.
- name: Record the clusters that begin
  ansible.builtin.copy: {content: "{{ cloud.records[item] }}\n", dest: "{{ item }}", mode: "0600"}
  loop: "{{ cloud.records | list }}"
  delegate_to: localhost
  run_once: true  # noqa: run-once[task]
  vars: {ansible_become: false}

- name: Withdraw the permits of earlier runs
  ansible.builtin.file: {path: "{{ item }}", state: absent}
  loop: "{{ beginning | rejectattr('is_permitted') | map(attribute='permit') | list }}"

- name: Permit one bootstrap
  ansible.builtin.file: {path: "{{ item }}", state: touch, mode: "0644"}
  loop: "{{ beginning | selectattr('is_permitted') | map(attribute='permit') | list }}"

- name: Restore the registry
  when: inventory_hostname == cloud.restore.host | default('')
  vars: {directory: /var/backups/raftreg/restoring/}
  block:
    - name: Copy the backup
      ansible.builtin.copy: {src: "{{ item }}", dest: "{{ directory }}", mode: "0600"}
      loop: "{{ cloud.restore.files | default([]) }}"
      diff: false

    - name: Restore the backup at the first peer  # noqa: command-instead-of-shell
      ansible.builtin.shell: >-
        raftreg restore {{ (directory ~ cloud.restore.files[0] | basename) | quote }} /var/lib/raftreg/{{ peer.name }}
        --epoch {{ cloud.restore.record.epoch }} --yes
      register: restored
      changed_when: true

    - name: Show what the restore has lost
      ansible.builtin.debug:
        msg: >-  # The run does the rejected steps itself.
          {{ (restored.stderr_lines + restored.stdout_lines) | reject('search', 'move the stores|--epoch') | list }}

    - name: Remove the copy of the backup
      ansible.builtin.file: {path: "{{ directory }}", state: absent}
