---
# `monitor` is an entry of cloud.monitoring.hosts.
- name: Configure Prometheus and Alertmanager on {{ monitor.host }}
  delegate_to: "{{ monitor.host }}"
  vars:
    header: "# Written by raftreg.cloud.deploy. Change the inventory, not this file."
  block:
    - name: Make the directory of the monitoring files
      ansible.builtin.file: {path: "{{ monitor.directory }}", state: directory, mode: "0755"}

    - name: Write the alert rules, which promtool 2.42 or later checks
      ansible.builtin.copy:
        src: rules.yml
        dest: "{{ monitor.directory }}/rules.yml"
        mode: "0644"
        validate: promtool check rules %s

    # Prometheus watches this file, so it needs no reload.
    - name: Write the scrape targets
      ansible.builtin.copy:
        content: "{{ header }}\n{{ cloud.monitoring.targets | to_nice_yaml(indent=2) }}"
        dest: "{{ monitor.directory }}/targets.yml"
        mode: "0644"

    - name: Write the configuration of Alertmanager, which amtool checks
      vars:
        shipped: "{{ lookup('ansible.builtin.file', 'alertmanager.yml') | from_yaml }}"
        # JSON decrypts the values from a vault.
        given: "{{ hostvars[monitor.host].raftreg_alert_receivers | to_json | from_json }}"
        receivers:
          - "{{ given.critical | combine({'name': 'raftreg-critical'}) }}"
          - "{{ given.warning | combine({'name': 'raftreg-warning'}) }}"
      ansible.builtin.copy:
        content: "{{ header }}\n{{ shipped | combine({'receivers': receivers}) | to_nice_yaml(indent=2) }}"
        dest: "{{ monitor.directory }}/alertmanager.yml"
        group: "{{ monitor.group }}"
        mode: "0640"
        validate: amtool check-config %s
      diff: false
      when: monitor.has_receivers

    # No handler: an interrupted run would forget it.
    - name: Reload the running services whose file has changed
      ansible.builtin.shell: |
        cd {{ monitor.directory | quote }}
        [ -e {{ item.file }} ] && systemctl is-active --quiet {{ item.unit }} || exit 0
        [ .loaded-{{ item.unit }} -nt {{ item.file }} ] && exit
        systemctl reload {{ item.unit }} && touch .loaded-{{ item.unit }} && echo reloaded
      loop:
        - {unit: prometheus, file: rules.yml}
        - {unit: prometheus-alertmanager, file: alertmanager.yml}
        - {unit: alertmanager, file: alertmanager.yml}
      register: reloaded
      changed_when: reloaded.stdout != ''
