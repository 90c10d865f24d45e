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

    # The package writes the option, unless the machine has had a timer without it.
    - name: See whether the backups include volumes
      ansible.builtin.command:
        argv: [grep, -qsE, '^OPTIONS=(.*[^\\] |")?--volumes', /etc/default/zonegw-server-backup]
      register: volumes_option
      check_mode: false
      changed_when: false
      failed_when: false

    - name: Write the options of the backups
      vars:
        with_volumes: "{{ gateway.backup_volumes | default(volumes_option.rc == 0) }}"
      ansible.builtin.copy:
        content: "OPTIONS=\"{{ '--volumes ' if with_volumes else '' }}{{ gateway.backup_options[1:] }}\n"
        dest: /etc/default/zonegw-server-backup
        mode: "0644"

    - name: Write the login of the backups
      ansible.builtin.template: {src: clouds.yaml.j2, dest: /etc/raftreg/clouds.yaml, mode: "0600"}
      no_log: true

- name: Run the timer of the backups on one gateway of the zone
  ansible.builtin.systemd:
    name: zonegw-server-backup.timer
    state: "{{ 'started' if gateway.backup_options is defined else 'stopped' }}"
    enabled: "{{ gateway.backup_options is defined }}"
