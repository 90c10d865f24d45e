---
# With a read-only `tls`, renewals go elsewhere, so the next run does not undo them.
- name: Make the directories of the peer
  ansible.builtin.file:
    path: /var/lib/raftreg/{{ peer.name }}/{{ item.name }}
    state: directory
    owner: raftreg
    group: raftreg
    mode: "{{ item.mode }}"
  loop: [{name: "", mode: "0700"}, {name: tls, mode: "0500"}]

- name: Copy the certificate of the peer
  ansible.builtin.copy:
    src: "{{ cloud.secrets }}/registry/{{ item }}"
    dest: /var/lib/raftreg/{{ peer.name }}/tls/
    owner: raftreg
    group: raftreg
    mode: "0400"
  loop: [ca.pem, "{{ peer.name }}/tls/cert.pem", "{{ peer.name }}/tls/key.pem"]
  diff: false

- name: Write the next configuration of the peer
  ansible.builtin.copy:
    content: "{{ peer.toml }}"
    dest: /var/lib/raftreg/{{ peer.name }}/raftreg.toml.ansible
    owner: raftreg
    group: raftreg
    mode: "0600"

- name: Check the configuration of the peer
  raftreg.cloud.service:
    name: raftreg@{{ peer.name }}
    state: checked
  register: peer_configuration
