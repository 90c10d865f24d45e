---
- name: Prepare the backups
  when: inventory_hostname in cloud.backups.timers
  block:
    - name: Check that raftreg_backup_host reaches the zone
      raftreg.cloud.service:
        name: zonegw
        state: reachable
        url: https://{{ timer_zone.host }}:9292/healthcheck
        wait_s: "{{ cloud.wait_s }}"
      when: inventory_hostname != timer.gateway

    - name: Write the authorities that the backups trust, with those of the control machine
      ansible.builtin.copy:
        content: "{{ query('ansible.builtin.file', *timer_zone.trusted) | join('\n') }}\n"
        dest: /etc/zonegw-server-backup.pem
        mode: "0644"
      diff: false

    - name: Write the options of the backups
      ansible.builtin.copy:
        content: "OPTIONS={{ timer.options }}\n"
        dest: /etc/default/zonegw-server-backup
        mode: "0644"

    - name: Write the login of the backups
      ansible.builtin.template: {src: clouds.yaml.j2, dest: /etc/raftreg/clouds.yaml, mode: "0600"}
      no_log: true

    - name: Run the timer of the backups
      ansible.builtin.systemd: {name: zonegw-server-backup.timer, state: started, enabled: true}

- name: Stop the timer on the other machines
  ansible.builtin.systemd: {name: zonegw-server-backup.timer, state: stopped, enabled: false}
  when: inventory_hostname in cloud.backups.stopped

- name: Remove the password from a machine that ran the backups before
  when: inventory_hostname in cloud.backups.former
  block:
    - name: Stop a running backup, which has a copy of the login
      ansible.builtin.systemd: {name: zonegw-server-backup.service, state: stopped}

    # The login is last: while it exists, the next run repeats these steps.
    - name: Delete the authorities and the login of the backups
      ansible.builtin.file: {path: "{{ item }}", state: absent}
      loop: [/etc/zonegw-server-backup.pem, /etc/raftreg/clouds.yaml]
