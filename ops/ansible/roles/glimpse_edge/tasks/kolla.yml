# The edge and the mount run on the host, and use Nova's volume where it is. No container changes.
- name: Find the engine that runs nova_compute
  ansible.builtin.shell: |
    for engine in docker podman; do
        $engine container inspect nova_compute >/dev/null && echo $engine && exit
    done
  register: _glimpse_engine
  changed_when: false
  check_mode: false

- name: List its volumes
  ansible.builtin.command: "{{ _glimpse_engine.stdout }} container inspect nova_compute"
  register: _glimpse_container
  changed_when: false
  check_mode: false

- name: Find the instances directory
  ansible.builtin.stat:
    path: "{{ _glimpse_volume.Source }}{{ '' if 'instances' in _glimpse_volume.Destination else '/instances' }}"
    follow: true
  vars:
    _glimpse_volume: >-
      {{ (_glimpse_container.stdout | from_json)[0].Mounts
         | selectattr('Destination', 'match', '/var/lib/nova(/instances)?/?$') | sort(attribute='Destination') | last }}
  register: _glimpse_directory
  failed_when: not _glimpse_directory.stat.exists

- name: Check that no other files have that path on the host
  ansible.builtin.shell: >-
    [ {{ _glimpse_instances }} -ef {{ _glimpse_directory.stat.path | quote }} ] || ! ls -A {{ _glimpse_instances }} | grep .
  changed_when: false

# systemd refuses IDs that have no account.
- name: Create a group with the ID of Nova's
  ansible.builtin.group: {name: glimpse-nova, gid: "{{ _glimpse_directory.stat.gid }}"}
  when: _glimpse_directory.stat.gr_name is undefined

- name: Create a user with the ID of Nova's
  ansible.builtin.user:
    name: glimpse-nova
    uid: "{{ _glimpse_directory.stat.uid }}"
    group: "{{ _glimpse_directory.stat.gr_name | default('glimpse-nova') }}"
    create_home: false
    shell: /usr/sbin/nologin
  when: _glimpse_directory.stat.pw_name is undefined

- name: Install the script that copies Nova's settings
  ansible.builtin.copy: {src: copy-nova-settings.sh, dest: "{{ _glimpse_copy_script }}", mode: "0644"}
  notify: Restart the copying of Nova's settings

- name: Write its unit
  ansible.builtin.template:
    src: "{{ _glimpse_copy_unit }}.j2"
    dest: "{{ _glimpse_units }}/{{ _glimpse_copy_unit }}"
    mode: "0644"
  notify: Restart the copying of Nova's settings

- name: Start copying Nova's settings
  ansible.builtin.systemd: {name: "{{ _glimpse_copy_unit }}", state: started, daemon_reload: true}
  when: not ansible_check_mode

- name: Check whether Nova's volume itself has that path on the host
  ansible.builtin.command: >-
    test {{ _glimpse_instances | dirname }} -ef {{ _glimpse_directory.stat.path | normpath | dirname | quote }}
  register: _glimpse_is_volume
  changed_when: false
  failed_when: false
  check_mode: false

# The guests' disks are readable by everyone. Under the volume's own path, the engine's directories keep users out.
- name: Close the directory above the bind mount to other users
  ansible.builtin.file:
    path: "{{ _glimpse_instances | dirname }}"
    state: directory
    owner: "{{ _glimpse_directory.stat.uid }}"
    mode: "0700"
  when: _glimpse_directory.stat.path | normpath != _glimpse_instances and _glimpse_is_volume.rc != 0

- name: Bind the instances directory
  ansible.builtin.template:
    src: instances.mount.j2
    dest: "{{ _glimpse_units }}/{{ _glimpse_bind_unit }}"
    mode: "0644"
  when: _glimpse_directory.stat.path | normpath != _glimpse_instances
  notify: Restart the mount

- name: Create the units' directories
  ansible.builtin.file: {path: "{{ _glimpse_units }}/{{ item }}.service.d", state: directory, mode: "0755"}
  loop: [glimpse-mount, glimpse-edge-nova]

- name: Adapt the units
  ansible.builtin.template:
    src: "{{ item }}.conf.j2"
    dest: "{{ _glimpse_units }}/{{ item }}.service.d/kolla.conf"
    mode: "0644"
  loop: [glimpse-mount, glimpse-edge-nova]
  notify: [Restart the mount, Restart the edge]
