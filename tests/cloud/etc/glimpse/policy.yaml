# For the edges' login that can read all images.
context_is_admin: role:admin or role:image-host
service_api: role:service or role:admin or role:image-host
