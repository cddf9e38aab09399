# Creates or recreates Nova's containers with Kolla's own module, volumes and systemd units. They run the scripts of
# compute_hosts.py in place of Nova and libvirt.
- hosts: kolla1
  gather_facts: false
  tasks:
    - ansible.builtin.include_vars: {dir: "{{ sources }}/{{ item }}"}
      loop: [group_vars/all, roles/nova-cell/defaults]

    - kolla_container:
        action: stop_and_remove_container
        container_engine: podman
        name: "{{ item }}"
        restart_policy: unless-stopped
        ignore_missing: true
      loop: [nova_compute, nova_libvirt]

    - kolla_container:
        action: start_container
        container_engine: podman
        name: "{{ service.container_name }}"
        image: localhost/debian:latest
        command: dumb-init --single-child -- sh /var/lib/kolla/config_files/start.sh
        environment: {KOLLA_CONFIG_STRATEGY: COPY_ALWAYS}
        restart_policy: unless-stopped
        privileged: "{{ service.privileged }}"
        pid_mode: "{{ service.pid_mode | default(omit) }}"
        cgroupns_mode: "{{ service.cgroupns_mode | default(omit) }}"
        volumes: "{{ service.volumes | select | list }}"
      vars:
        service: "{{ nova_cell_services[item] }}"
      loop: [nova-libvirt, nova-compute]
