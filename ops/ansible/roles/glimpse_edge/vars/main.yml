_glimpse_config: /etc/glimpse/edge.toml
_glimpse_ca: /etc/glimpse/edge-ca.pem
_glimpse_units: /etc/systemd/system
_glimpse_is_kolla: "{{ _glimpse_kolla_config.stat.exists }}"

# The mount reads the edge's configuration too, and the copying of Nova's settings restarts the edge. After a rollback
# to 0.3.0, the package has no such script.
_glimpse_check_script: /usr/share/glimpse/check-unit.sh
_glimpse_checked_restart: >-
  systemctl daemon-reload
  && { [ ! -e {{ _glimpse_check_script }} ] || sh {{ _glimpse_check_script }} glimpse-edge-nova; }
  && systemctl try-restart

# On a Kolla host, the instances directory gets the path that it has in the containers.
_glimpse_instances: /var/lib/nova/instances
_glimpse_bind_unit: var-lib-nova-instances.mount
# Kolla passes mounts below /run/nova on to Nova and libvirt, with both Docker and Podman.
_glimpse_view: /run/nova/glimpse
# This unit runs the script, which keeps the copy of Nova's settings current.
_glimpse_copy_unit: glimpse-nova-settings.service
_glimpse_copy_script: /etc/glimpse/copy-nova-settings.sh
_glimpse_nova_copy: /etc/glimpse/nova.conf

_glimpse_settings:
  node.name: "{{ inventory_hostname }}"
  node.data_dir: /var/lib/glimpse-edge/glimpse-data
  # A host that is also a controller may need the usual ports for the image service.
  api.listen: 127.0.0.1:9392
  admin.listen: 127.0.0.1:9395
  edge.upstream: "{{ glimpse_edge_upstream }}"
  edge.ca_file: "{{ _glimpse_ca if glimpse_edge_ca_file else '' }}"
  edge.nova.credentials: "{{ '/etc/glimpse/edge-clouds.yaml' if glimpse_edge_login else '' }}"
  edge.nova.cloud: "{{ 'host' if glimpse_edge_login else '' }}"
  edge.nova.nova_config: "{{ _glimpse_nova_copy if _glimpse_is_kolla else '/etc/nova/nova.conf' }}"

# Running guests need the mount and the edge to start even while there is no copy of Nova's settings.
_glimpse_kolla_settings: "{{ {'edge.nova.instances_path': _glimpse_instances} if _glimpse_is_kolla else {} }}"

_glimpse_sharing_port: 9394
# A site has its own listener. A table can also be given as a whole, and TOML then allows no further key in it.
_glimpse_wants_default_sharing: >-
  {{ 'edge.sharing.listen' not in glimpse_edge_settings
     and 'edge.sharing' not in glimpse_edge_settings
     and not glimpse_edge_settings.get('edge.site.listen')
     and not glimpse_edge_settings.get('edge.site', {}).get('listen') }}
_glimpse_sharing_settings: >-
  {{ {'edge.sharing.listen': '0.0.0.0:' ~ _glimpse_sharing_port}
     if _glimpse_wants_default_sharing and not _glimpse_port_user.stdout else {} }}
