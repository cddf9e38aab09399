# docs/reference/ansible.md describes these variables.
glimpse_edge_state: present
glimpse_edge_package: ""
glimpse_edge_upstream: ""
glimpse_edge_login: {}
glimpse_edge_ca_file: ""
glimpse_edge_settings: {}
