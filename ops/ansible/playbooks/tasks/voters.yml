---
# As by hand: a new peer votes before the old one is removed. After an interruption, the next run continues.
- name: Check that raftreg_address of a new peer is an address of its machine
  ansible.builtin.command:
    argv:
      - "{{ package.python or 'python3' }}"
      - -c
      - import socket, sys; family, *_, at = socket.getaddrinfo(sys.argv[1], 0)[0]; socket.socket(family).bind(at)
      - "{{ peer.raft.rpartition(':')[0].strip('[]') }}"
  changed_when: false
  when: inventory_hostname in cloud.peers and peer.name in cloud.voters.joining

- name: Remove the stopped peer whose name or address a new one takes
  ansible.builtin.command: raftreg peer remove {{ operator }} {{ item }}
  loop: "{{ cloud.voters.displaced }}"
  changed_when: true
  delegate_to: localhost
  run_once: true  # noqa: run-once[task]
  vars: {ansible_become: false}

- name: Add the new peers
  when: inventory_hostname in cloud.peers and peer.name in cloud.voters.joining
  throttle: 1
  block:
    # Through a file, so that errors are shown and the token is not.
    - name: Invite the peer
      ansible.builtin.shell: >-
        raftreg peer add {{ operator }} --json --no-wait {{ peer.name }} --raft {{ peer.raft | quote }}
        --api {{ peer.api | quote }} >{{ invitation | quote }}
      changed_when: true
      when: not peer.has_data
      delegate_to: localhost
      vars: {ansible_become: false}

    - name: Copy the token
      ansible.builtin.copy:
        content: "{{ (lookup('ansible.builtin.file', invitation) | from_json).token }}\n"
        dest: /run/raftreg-token
        mode: "0600"
      when: not peer.has_data
      no_log: true

    - name: Make the directory of the peer
      ansible.builtin.shell: raftreg join - /var/lib/raftreg/{{ peer.name }} </run/raftreg-token && rm /run/raftreg-token
      changed_when: true
      when: not peer.has_data

    - name: Start the new peer
      ansible.builtin.systemd: {name: "raftreg@{{ peer.name }}", state: started, enabled: true}

    - name: Make the peer a voter when it has caught up
      ansible.builtin.shell: rm -f {{ invitation | quote }} && raftreg peer promote {{ operator }} {{ peer.name }}
      register: promoted
      until: promoted is succeeded
      retries: "{{ cloud.wait_s // 5 + 1 }}"
      delay: 5
      changed_when: true
      delegate_to: localhost
      vars: {ansible_become: false}

- name: Keep the certificate of a peer that has joined, for when its disk is lost
  ansible.builtin.fetch:
    src: /var/lib/raftreg/{{ peer.name }}/tls/{{ item }}
    dest: "{{ cloud.secrets }}/registry/{{ peer.name }}/tls/"
    flat: true
  loop: [ca.pem, key.pem, cert.pem]
  when: inventory_hostname in cloud.peers and peer.is_adopted
  no_log: true

- name: Finish the change on the control machine
  delegate_to: localhost
  run_once: true  # noqa: run-once[task]
  vars: {ansible_become: false}
  block:
    - name: Remove the peer that the inventory no longer has
      ansible.builtin.command: raftreg peer remove {{ operator }} {{ item }}
      loop: "{{ cloud.voters.leaving }}"
      changed_when: true

    - name: Record the peers
      ansible.builtin.copy:
        content: "{{ item.record }}"
        dest: "{{ cloud.secrets }}/registry/{{ item.name }}/raftreg.toml"
        mode: "0600"
      loop: "{{ cloud.peers.values() | list }}"
      loop_control: {label: "{{ item.name }}"}

    - name: Protect the keys
      ansible.builtin.file: {path: "{{ cloud.secrets }}/registry", recurse: true, mode: go=}

    - name: Delete the keys of former peers
      ansible.builtin.file: {path: "{{ cloud.secrets }}/registry/{{ item }}", state: absent}
      loop: "{{ cloud.former_peers }}"
