- name: Check the variables
  ansible.builtin.assert:
    that: glimpse_edge_state == 'absent' or (glimpse_edge_state == 'present' and glimpse_edge_upstream | length > 0)
    fail_msg: Set glimpse_edge_upstream, or set glimpse_edge_state to absent.
    quiet: true

- name: Look for Kolla's configuration of Nova
  ansible.builtin.stat:
    path: "{{ node_config_directory | default('/etc/kolla') }}/nova-compute/nova.conf"
  register: _glimpse_kolla_config

# An edge that was set up by hand has another port than the role's.
- name: Check that Nova does not lose its endpoint
  ansible.builtin.shell: |
    ports=$(sed -nE 's,^endpoint_override *= *https?://(127.0.0.1|localhost):([0-9]+).*,\2,p' {{ _glimpse_nova_config }} |
        grep -vx '{{ _glimpse_port if glimpse_edge_state == "present" else "" }}')
    for used in $ports; do
        ss -Hltn --cgroup sport = :$used | grep glimpse-edge || continue
        echo "Nova uses the edge on port $used. Remove its endpoint_override, or keep that port with api.listen." >&2
        exit 1
    done
  vars:
    _glimpse_nova_config: "{{ _glimpse_kolla_config.stat.path | default('/etc/nova/nova.conf') }}"
    _glimpse_port: "{{ glimpse_edge_settings.get('api.listen', _glimpse_settings['api.listen']).split(':') | last }}"
  changed_when: false
  check_mode: false

- name: Install the edge
  ansible.builtin.import_tasks: install.yml
  when: glimpse_edge_state == 'present'

- name: Check the edge
  ansible.builtin.command: glimpse doctor --config {{ _glimpse_config }}
  register: _glimpse_doctor
  # A new edge needs a moment to reach its upstream.
  until: _glimpse_doctor.rc == 0
  retries: 8
  delay: 5
  changed_when: false
  when: glimpse_edge_state == 'present' and not ansible_check_mode
  tags: [check]

- name: Offer images again after an unfinished removal
  ansible.builtin.command: glimpse edge leave --undo --config {{ _glimpse_config }}
  changed_when: true
  when: "'leave --undo' in _glimpse_doctor.stdout | default('')"

- name: Remove the edge
  ansible.builtin.import_tasks: remove.yml
  when: glimpse_edge_state == 'absent'
