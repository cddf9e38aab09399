- name: Install or upgrade the package
  when: glimpse_edge_package | length > 0
  vars:
    _glimpse_package: /var/cache/glimpse-edge{{ glimpse_edge_package | splitext | last }}
  block:
    - name: Copy the package
      ansible.builtin.copy:
        src: "{{ glimpse_edge_package }}"
        dest: "{{ _glimpse_package }}"
        mode: "0644"

    # The module apt would need python3-apt, which a tool's virtual environment may lack.
    - name: Install the deb
      ansible.builtin.command: >-
        apt-get install --yes --allow-downgrades --no-remove --no-install-recommends
        -o DPkg::Lock::Timeout=300 -o DPkg::Options::=--force-confold {{ _glimpse_package }}
      environment: {DEBIAN_FRONTEND: noninteractive, LC_ALL: C, NEEDRESTART_SUSPEND: "1"}
      register: _glimpse_apt
      changed_when: "'Setting up glimpse' in _glimpse_apt.stdout"
      when: ansible_facts.os_family == 'Debian'

    - name: Install the rpm
      ansible.builtin.dnf:
        name: "{{ _glimpse_package }}"
        allow_downgrade: true
        disable_gpg_check: true
      when: ansible_facts.os_family != 'Debian'

- name: Prepare a Kolla host
  ansible.builtin.import_tasks: kolla.yml
  when: _glimpse_is_kolla

- name: Copy the CA certificate
  ansible.builtin.copy:
    src: "{{ glimpse_edge_ca_file }}"
    dest: "{{ _glimpse_ca }}"
    mode: "0644"
  when: glimpse_edge_ca_file | length > 0
  notify: Restart the edge

# The edge reads this file again by itself.
- name: Write the login
  ansible.builtin.copy:
    content: "{{ {'clouds': {'host': _glimpse_trust | combine(glimpse_edge_login)}} | to_nice_json }}\n"
    dest: /etc/glimpse/edge-clouds.yaml
    group: glimpse
    mode: "0640"
  vars:
    _glimpse_trust: "{{ {'cacert': _glimpse_ca} if glimpse_edge_ca_file else {} }}"
  no_log: true
  when: glimpse_edge_login | length > 0

# The edge would not start, and guests with incomplete images would wait for it.
- name: Look for another program on the port for sharing
  ansible.builtin.shell: |
    pid() { systemctl show --value --property MainPID "$1"; }
    ss -Hltnp sport = :{{ _glimpse_sharing_port }} | grep -v -e "pid=$(pid glimpse-edge-nova)," -e "pid=$(pid glimpse-edge),"
  register: _glimpse_port_user
  changed_when: false
  check_mode: false
  failed_when: false

- name: Warn that this host will not share
  ansible.builtin.debug:
    msg: >-
      Sharing stays off, because another program listens on port {{ _glimpse_sharing_port }}.
      Set edge.sharing.listen in glimpse_edge_settings to another port, or to "".
  when: _glimpse_wants_default_sharing and _glimpse_port_user.stdout | length > 0

- name: Write the configuration
  ansible.builtin.template:
    src: edge.toml.j2
    dest: "{{ _glimpse_config }}"
    group: glimpse
    mode: "0640"
    backup: true
    # The command reads the file as the service's user, who cannot reach Ansible's temporary directory.
    validate: >-
      sh -c 'install -g glimpse -m 0640 "$0" "$1" && glimpse check --config "$1"; code=$?; rm -f "$1"; exit $code'
      %s {{ _glimpse_config }}.new
  notify: Restart the edge

# The package restarts neither the mount nor the edge if it rejects their configuration.
- name: Look for a mount that runs a replaced binary
  ansible.builtin.shell: readlink /proc/$(systemctl show --value --property MainPID glimpse-mount)/exe || true
  register: _glimpse_binary
  changed_when: "'(deleted)' in _glimpse_binary.stdout"
  check_mode: false
  notify: Restart the mount

- name: Look for an edge that runs a replaced binary
  ansible.builtin.shell: readlink /proc/$(systemctl show --value --property MainPID glimpse-edge-nova)/exe || true
  register: _glimpse_binary
  changed_when: "'(deleted)' in _glimpse_binary.stdout"
  check_mode: false
  notify: Restart the edge

- name: Restart what has changed
  ansible.builtin.meta: flush_handlers

- name: Start the mount
  ansible.builtin.systemd: {name: glimpse-mount, state: started, enabled: true}

# This comes before the edge makes links. A boot would fail on a link that only Nova can follow.
- name: Check that the containers see the mount
  ansible.builtin.command: >-
    {{ _glimpse_engine.stdout }} exec {{ item }} stat --file-system --format=%T {{ _glimpse_view }}
  loop: [nova_compute, nova_libvirt]
  register: _glimpse_seen
  changed_when: false
  # libvirt may run on the host instead.
  failed_when: "'fuse' not in _glimpse_seen.stdout and 'no such container' not in _glimpse_seen.stderr | lower"
  when: _glimpse_is_kolla and not ansible_check_mode

- name: Disable the unit of an edge without Nova
  ansible.builtin.systemd: {name: glimpse-edge, enabled: false}

- name: Start the edge
  ansible.builtin.systemd: {name: glimpse-edge-nova, state: started, enabled: true}
