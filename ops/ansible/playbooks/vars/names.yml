---
# Short names for parts of `cloud`, which the action `plan` returns.
peer: "{{ cloud.peers[inventory_hostname] }}"
gateway: "{{ cloud.gateways[inventory_hostname] }}"
zone: "{{ cloud.zones[gateway.zone] }}"
timer: "{{ cloud.backups.timers[inventory_hostname] }}"
timer_zone: "{{ cloud.zones[timer.zone] }}"
package: "{{ cloud.packages[inventory_hostname] }}"
package_copy: /var/cache/raftreg.{{ 'tar.gz' if package.python else 'deb' }}
beginning: "{{ cloud.beginning | selectattr('host', 'eq', inventory_hostname) | list }}"
proxy_certificates: |
  {% for block in query('ansible.builtin.file', *zone.tls_chain) | join
     | regex_findall('(?s)-----BEGIN CERTIFICATE-----.*?-----END CERTIFICATE-----') %}
  {{ block }}
  {% endfor %}
operator: --config {{ (cloud.secrets ~ '/registry') | quote }}
invitation: "{{ cloud.secrets }}/invitation-{{ peer.name }}"
ansible_pipelining: true
