---
- name: Wait for a registry that begins
  raftreg.cloud.service:
    name: raftreg@{{ peer.name }}
    state: healthy
    wait_s: "{{ cloud.wait_s }}"
  when: cloud.voters.begins and inventory_hostname in cloud.peers

# Peers that have just started must first elect a leader, and hear from the zones.
- name: Add the new zones, and set the lists of projects
  raftreg.cloud.restrict:
    zones: "{{ cloud.zone_names }}"
    restrictions: "{{ cloud.restrictions }}"
    config: "{{ cloud.secrets }}/registry"
  register: restricted
  until: restricted is succeeded
  retries: 6
  delay: 5
  run_once: true  # noqa: run-once[task]
