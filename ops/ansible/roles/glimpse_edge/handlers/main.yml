- name: Restart the copying of Nova's settings
  ansible.builtin.shell: "{{ _glimpse_checked_restart }} {{ _glimpse_copy_unit }}"
  changed_when: true

# Running guests go on reading while the mount restarts.
- name: Restart the mount
  ansible.builtin.shell: "{{ _glimpse_checked_restart }} glimpse-mount"
  changed_when: true

- name: Restart the edge
  ansible.builtin.shell: "{{ _glimpse_checked_restart }} glimpse-edge-nova"
  changed_when: true
