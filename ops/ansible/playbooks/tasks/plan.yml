---
- name: Look at the machine
  ansible.builtin.script: inspect.sh
  register: inspected
  changed_when: false
  check_mode: false

- name: Check the inventory, the package and the keys
  raftreg.cloud.plan:
    upgrade: "{{ is_upgrade | default(false) }}"
  register: cloud
  run_once: true  # noqa: run-once[task]

- name: Run modules with Python 3.11 or later, which need not be the default of this system
  ansible.builtin.set_fact: {ansible_python_interpreter: "{{ package.python }}"}
  when: package.python != ''
