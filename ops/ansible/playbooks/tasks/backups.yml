---
- name: Prepare the backups
  when: gateway.backup_options is defined
  block:
    - name: Write the authorities that the backups trust, with those of the control machine
      ansible.builtin.copy:
        content: "{{ query('ansible.builtin.file', *zone.trusted) | join('\n') }}\n"
        dest: /etc/zonegw-server-backup.pem
        mode: "0644"
      diff: false

    - name: Write the login of the backups
      ansible.builtin.template: {src: clouds.yaml.j2, dest: /etc/raftreg/clouds.yaml, mode: "0600"}
      no_log: true

    - name: Write the options of the backups
      ansible.builtin.copy:
        content: "OPTIONS={{ gateway.backup_options }}\n"
        dest: /etc/default/zonegw-server-backup
        mode: "0644"

- name: Run the timer of the backups on one gateway of the zone
  ansible.builtin.systemd:
    name: zonegw-server-backup.timer
    state: "{{ 'started' if gateway.backup_options is defined else 'stopped' }}"
    enabled: "{{ gateway.backup_options is defined }}"
