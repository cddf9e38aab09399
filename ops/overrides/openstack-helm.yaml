# Runs Glimpse in OpenStack-Helm's chart "glance" (docs/deploy.md). Name your copy of the image, and pass this file as
# the last --values.
images:
  tags:
    glance_api: &glimpse registry.example.org/glimpse:0.4.0
    glance_db_sync: *glimpse
    glance_metadefs_load: *glimpse
conf:
  glance:
    glimpse:
      # /tmp is deleted with the pod. On the staging claim, each replaced pod would leave its cache behind.
      node.data_dir: /tmp/glimpse
pod:
  probes:
    api:
      glance-api:
        liveness:
          params:
            # Unlike Glance's, this /healthcheck fails without the database. That is right only for the readiness probe.
            httpGet:
              path: /versions
            # A new pod reads all image records before it listens, and the chart offers no startup probe.
            initialDelaySeconds: 3600
