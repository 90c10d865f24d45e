---
- name: Copy the package
  ansible.builtin.copy:
    src: "{{ cloud.package }}"
    dest: /var/cache/raftreg.deb
    mode: "0644"

- name: Install the package with apt
  ansible.builtin.script: install.sh /var/cache/raftreg.deb
  changed_when: true

- name: Remove the copy of the package
  ansible.builtin.file: {path: /var/cache/raftreg.deb, state: absent}
