- name: Check the variables
  ansible.builtin.assert:
    that: glimpse_edge_state == 'absent' or (glimpse_edge_state == 'present' and glimpse_edge_upstream | length > 0)
    fail_msg: Set glimpse_edge_upstream, or set glimpse_edge_state to absent.
    quiet: true

- name: Look for Kolla's configuration of Nova
  ansible.builtin.stat:
    path: "{{ node_config_directory | default('/etc/kolla') }}/nova-compute/nova.conf"
  register: _glimpse_kolla_config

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
