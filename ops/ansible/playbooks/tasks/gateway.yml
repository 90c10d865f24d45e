---
# In read-only directories, renewals go elsewhere, so the next run does not undo them.
- name: Make the directories of the certificates
  ansible.builtin.file: {path: "/etc/zonegw/{{ item }}", state: directory, owner: zonegw, group: zonegw, mode: "0500"}
  loop: "{{ ['tls', 'group-authority'] if zone.is_group else ['tls'] }}"

- name: Copy the certificates and the password of the gateway
  ansible.builtin.copy:
    src: "{{ zone.copies[item] }}"
    dest: /etc/zonegw/{{ item }}
    owner: zonegw
    group: zonegw
    mode: "0400"
  loop: "{{ zone.copies | list }}"
  diff: false

- name: Write the further files of the gateway
  ansible.builtin.copy:
    content: "{{ raftreg_gateway_files[item] | string }}"
    dest: /etc/zonegw/{{ item }}
    owner: zonegw
    group: zonegw
    mode: "0600"
  loop: "{{ gateway.files }}"
  no_log: true

- name: Make the file of static tokens
  ansible.builtin.copy:
    content: "{{ {'tokens': []} | to_json }}"
    dest: /etc/zonegw/tokens.json
    force: false
    owner: zonegw
    group: zonegw
    mode: "0600"

# A new disk belongs to root. The directory of another user, such as Glance's, keeps its owner.
- name: Make the directories of the stores
  ansible.builtin.shell: mkdir -p {{ item | quote }} && chown --changes --from=root zonegw:zonegw {{ item | quote }}
  loop: "{{ gateway.directories }}"
  register: owned
  changed_when: owned.stdout != ''

- name: Make the directory for additions to the unit
  ansible.builtin.file: {path: /etc/systemd/system/zonegw.service.d, state: directory, mode: "0755"}

- name: Let the gateway write to its stores, with the next configuration
  ansible.builtin.template:
    src: stores.conf.j2
    dest: /etc/systemd/system/zonegw.service.d/stores.conf.ansible
    mode: "0644"

- name: Write the next configuration of the gateway
  ansible.builtin.copy:
    content: "{{ gateway.toml }}"
    dest: /etc/zonegw/zonegw.toml.ansible
    owner: zonegw
    group: zonegw
    mode: "0600"

- name: Make the account of the gateways in Keystone
  raftreg.cloud.keystone:
    login: "{{ zone.login }}"
    admin_password: "{{ raftreg_admin_password | string }}"
    user: "{{ zone.user }}"
    password_file: /etc/zonegw/keystone-password
  when: zone.login is defined and inventory_hostname == zone.first
  throttle: 1  # Zones may share a Keystone.

# It is updated when HAProxy has loaded a new certificate.
- name: Make the file from which the gateway learns when the certificate of HAProxy expires
  ansible.builtin.copy:
    content: "{{ proxy_certificates }}"
    dest: /etc/zonegw/proxy-cert.pem
    force: false
    owner: zonegw
    group: zonegw
    mode: "0644"
  diff: false

- name: Check the configuration of the gateway
  raftreg.cloud.service:
    name: zonegw
    state: checked
    read_at_start: "{{ gateway.read_at_start }}"
  register: gateway_configuration

- name: Copy the certificate of HAProxy
  ansible.builtin.copy:
    src: "{{ zone.tls_pem }}"
    dest: /etc/haproxy/images.pem
    mode: "0600"
    validate: openssl pkey -noout -passin pass:none -in %s
  diff: false

- name: Copy the certificate by which HAProxy recognises the gateways
  ansible.builtin.copy: {src: "{{ zone.secrets }}/gateways-cert.pem", dest: /etc/haproxy/gateways.pem, mode: "0644"}
  diff: false
  when: zone.has_gateway_tls

- name: Configure HAProxy
  ansible.builtin.template:
    src: haproxy.cfg.j2
    dest: /etc/haproxy/haproxy.cfg
    mode: "0644"
    validate: /usr/sbin/haproxy -c -f %s

- name: Start HAProxy
  ansible.builtin.systemd: {name: haproxy, state: started, enabled: true}
