# Installs, checks, upgrades or removes the edge on all compute hosts. See docs/reference/ansible.md.
- name: Glimpse edges
  # The groups of Kolla-Ansible and of OpenStack-Ansible.
  hosts: "{{ glimpse_edge_hosts | default('nova_compute' if 'nova_compute' in groups else 'compute') }}"
  # A bad package or setting stops at the first host.
  serial: [1, 100%]
  become: true
  gather_subset: [min]
  # A second run would not see that the files have changed.
  force_handlers: true
  roles: [glimpse_edge]
