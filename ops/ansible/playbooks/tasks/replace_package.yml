---
- name: Wait until the others can do without this machine
  raftreg.cloud.service:
    state: spare
    wait_s: "{{ cloud.wait_s }}"

- name: Install the package, which restarts the services
  ansible.builtin.import_tasks: package.yml

- name: Wait until this machine is healthy
  raftreg.cloud.service:
    state: healthy
    wait_s: "{{ cloud.wait_s }}"
