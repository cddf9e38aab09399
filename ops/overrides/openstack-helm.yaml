# Runs Glimpse in OpenStack-Helm's chart "glance" (docs/deploy.md). Name your copy of the image, and pass this file as
# the last --values.
images:
  tags:
    glance_api: &glimpse registry.example.org/glimpse:0.2.0
    glance_db_sync: *glimpse
    glance_metadefs_load: *glimpse
