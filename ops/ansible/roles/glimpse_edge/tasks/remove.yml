- name: Complete the images in use, and stop the edge and the mount
  ansible.builtin.shell:
    cmd: sh /usr/share/glimpse/leave-nova.sh && systemctl disable --now glimpse-edge-nova glimpse-mount
    removes: /usr/bin/glimpse
  register: _glimpse_left
  changed_when: "'plain files' in _glimpse_left.stdout"

- name: Show the guests that still read through the mount
  ansible.builtin.debug: {var: _glimpse_left.stdout_lines}
  when: _glimpse_left is changed

- name: Stop copying Nova's settings
  ansible.builtin.shell:
    cmd: systemctl stop {{ _glimpse_copy_unit }} && rm {{ _glimpse_units }}/{{ _glimpse_copy_unit }}
    removes: "{{ _glimpse_units }}/{{ _glimpse_copy_unit }}"

- name: Remove the link to the view
  ansible.builtin.command: find {{ _glimpse_instances }}/.glimpse -maxdepth 1 -name view -type l -print -delete
  args: {removes: "{{ _glimpse_instances }}/.glimpse"}
  register: _glimpse_unlinked
  changed_when: _glimpse_unlinked.stdout.endswith('/view')

# Never delete this directory: while it is bound, it holds the guests' disks. The operator may have a unit of that name.
- name: Unbind the instances directory
  ansible.builtin.shell: |
    unit={{ _glimpse_units }}/{{ _glimpse_bind_unit }}
    grep -qs glimpse_edge $unit || exit 0
    systemctl stop {{ _glimpse_bind_unit }} && rm --verbose $unit
  register: _glimpse_unbound
  changed_when: _glimpse_unbound.stdout != ''

- name: Check whether this host also runs the image service or the catalog
  ansible.builtin.shell: |
    for unit in glimpse glance-api glimpse-catalog.timer; do
        systemctl is-enabled $unit
        systemctl is-active $unit
    done
  register: _glimpse_node
  changed_when: false
  failed_when: false
  check_mode: false

- name: Remove the package
  ansible.builtin.command:
    cmd: "{{ 'dpkg --remove' if ansible_facts.os_family == 'Debian' else 'rpm --erase' }} glimpse"
    removes: /usr/bin/glimpse
  when: "'enabled' not in _glimpse_node.stdout_lines and 'active' not in _glimpse_node.stdout_lines"

- name: Delete the edge's configuration and cache
  ansible.builtin.file: {path: "{{ item }}", state: absent}
  loop:
    - "{{ _glimpse_config }}"
    - "{{ _glimpse_ca }}"
    - /etc/glimpse/edge-clouds.yaml
    - "{{ _glimpse_nova_copy }}"
    - "{{ _glimpse_copy_script }}"
    - "{{ _glimpse_units }}/glimpse-mount.service.d/kolla.conf"
    - "{{ _glimpse_units }}/glimpse-edge-nova.service.d/kolla.conf"
    - /var/cache/glimpse-edge.{{ 'deb' if ansible_facts.os_family == 'Debian' else 'rpm' }}
    - /var/lib/glimpse-edge
