clouds:
  host:
    auth:
      auth_url: http://control:5000/v3
      username: host
      password: secret
      project_name: host
      user_domain_id: default
      project_domain_id: default
