---
- name: Make the directories of the secrets
  ansible.builtin.file: {path: "{{ item }}", state: directory, mode: "0700"}
  loop: "{{ [cloud.secrets] + cloud.zones.values() | map(attribute='secrets') | list }}"

- name: Note the new zones, which hold the public images
  ansible.builtin.copy: {content: "", dest: "{{ item }}/hold-public", force: false, mode: "0600"}
  loop: "{{ cloud.zones.values() | selectattr('holds_public') | map(attribute='secrets') | list }}"

- name: Note the zones whose gateways use TLS
  ansible.builtin.copy: {content: "", dest: "{{ item }}/gateway-tls", force: false, mode: "0600"}
  loop: "{{ cloud.zones.values() | selectattr('has_gateway_tls') | map(attribute='secrets') | list }}"

- name: Note the zones whose gateways use plain HTTP
  ansible.builtin.file: {path: "{{ item }}/gateway-tls", state: absent}
  loop: "{{ cloud.zones.values() | rejectattr('has_gateway_tls') | map(attribute='secrets') | list }}"

- name: Note a new registry, which schedules backups
  ansible.builtin.copy: {content: "", dest: "{{ cloud.secrets }}/schedule-backups", force: false, mode: "0600"}
  when: cloud.is_new

- name: Make the authority of the registry, and the certificates of the peers
  ansible.builtin.command:
    argv: "{{ ['raftreg', 'init', cloud.secrets ~ '/registry', '--declared'] + cloud.peer_options }}"
  register: made
  changed_when: "'nothing was changed' not in made.stdout"
  when: cloud.is_new

- name: Make the certificates of other peers, with which the registry begins again
  ansible.builtin.command:
    argv: "{{ ['raftreg', 'certificate', 'add', cloud.secrets ~ '/registry', '--replace'] + cloud.peer_options }}"
  changed_when: true
  when: cloud.voters.begins and cloud.changes_peers

- name: Make the certificates of the zones
  ansible.builtin.command:
    argv: "{{ ['raftreg', 'certificate', 'add', cloud.secrets ~ '/registry'] + cloud.gateway_options }}"
  register: made
  changed_when: "'certificate and key are in' in made.stdout"
  when: cloud.zones | length > 0

- name: Keep the certificates that the gateways have renewed, for when their disks are lost
  ansible.builtin.command:
    argv: [raftreg, certificate, renew, --tls, "{{ item }}", --from, /dev/stdin]
    stdin: "{{ cloud.renewals.copies[item] | trim }}"
  loop: "{{ cloud.renewals.copies | list }}"
  changed_when: true

- name: Make new keys for the zones that have no valid certificate left
  ansible.builtin.command:
    argv: [raftreg, certificate, add, "{{ cloud.secrets }}/registry", "--gateway={{ item }}-1={{ item }}", --replace]
  loop: "{{ cloud.renewals.new_keys }}"
  changed_when: true

- name: Make the authorities of the groups
  ansible.builtin.command:
    argv: [zonegw, group, authority, "{{ item }}/group"]
    creates: "{{ item }}/group/ca.pem"
  loop: "{{ cloud.zones.values() | selectattr('is_group') | map(attribute='secrets') | list }}"

- name: Make the passwords of the gateways in Keystone
  ansible.builtin.copy:
    content: "{{ lookup('ansible.builtin.password', '/dev/null', chars=['ascii_letters', 'digits'], length=40) }}"
    dest: "{{ item }}/keystone-password"
    force: false
    mode: "0600"
  loop: "{{ cloud.zones.values() | selectattr('login', 'defined') | map(attribute='secrets') | list }}"
  no_log: true

# The zone's HAProxy trusts exactly this certificate, and no client sees it. An expiry could only cause an outage.
- name: Make the certificates for the connections from HAProxy to the gateways
  ansible.builtin.command:
    argv: [openssl, req, -x509, -days, "36500", -newkey, ec, -pkeyopt, "ec_paramgen_curve:P-256", -nodes,
           -subj, /CN=gateways, -addext, "basicConstraints=CA:FALSE", -keyout, gateways-key.pem, -out, gateways-cert.pem]
    chdir: "{{ item }}"
    creates: gateways-cert.pem
  loop: "{{ cloud.zones.values() | selectattr('has_gateway_tls') | map(attribute='secrets') | list }}"

- name: Make certificates for the zones that were given none
  vars:
    lacking: "{{ cloud.zones.values() | selectattr('tls_names', 'defined') | list }}"
    signing: [openssl, req, -x509, -days, "3650"]
    request: "{{ signing + ['-newkey', 'ec', '-pkeyopt', 'ec_paramgen_curve:P-256', '-nodes'] }}"
    authority: [-subj, /CN=raftreg images, -addext, "keyUsage=critical,keyCertSign"]
  when: lacking | length > 0 or cloud.extends_images_ca
  block:
    - name: Make the authority of the Images API
      ansible.builtin.command:
        argv: "{{ request + authority + ['-keyout', 'images-ca.key', '-out', 'images-ca.pem'] }}"
        chdir: "{{ cloud.secrets }}"
        creates: images-ca.pem

    # Name and key stay, so clients accept all certificates with the earlier file and with the new one.
    - name: Extend the authority of the Images API
      ansible.builtin.shell:
        cmd: >-
          {{ (signing + authority) | map('quote') | join(' ') }} -key images-ca.key -out images-ca.new &&
          mv images-ca.new images-ca.pem
        chdir: "{{ cloud.secrets }}"
      changed_when: true
      when: cloud.extends_images_ca

    - name: Delete the certificates of the Images API that are due for renewal
      ansible.builtin.file: {path: "{{ item }}", state: absent}
      loop: "{{ cloud.renewals.images }}"

    - name: Make the certificates of the Images API
      vars:
        options:
          [-subj, /CN=images, -addext, "subjectAltName={{ item.tls_names }}", -addext, "basicConstraints=CA:FALSE",
           -CA, images-ca.pem, -CAkey, images-ca.key, -keyout, "{{ item.tls_pem }}", -out, "{{ item.tls_pem }}"]
      ansible.builtin.command:
        argv: "{{ request + options }}"
        chdir: "{{ cloud.secrets }}"
        creates: "{{ item.tls_pem }}"
      loop: "{{ lacking }}"
      loop_control: {label: "{{ item.tls_names }}"}
