---
- name: Copy the package
  ansible.builtin.copy:
    src: "{{ package.file }}"
    dest: "{{ package_copy }}"
    mode: "0644"

- name: Install the package with apt
  ansible.builtin.script: install.sh {{ package_copy }}
  changed_when: true
  when: package.python == ''

- name: Install the wheel into a virtual environment
  ansible.builtin.shell: |
    set -e
    cd "$(mktemp -d)"
    trap 'rm -r "$PWD"' EXIT
    tar -xzf {{ package_copy }}
    sh raftreg/install.sh {{ package.python | quote }}
  changed_when: true
  when: package.python != ''

- name: Remove the copy of the package
  ansible.builtin.file: {path: "{{ package_copy }}", state: absent}
