# The values of the chart. docs/helm.md describes how to use it.

image:
  # No image is published. Push the one that `cargo xtask package` builds to your registry, and name it here.
  repository: localhost/glimpse
  # If empty, the chart's appVersion is used.
  tag: ""
  pullPolicy: IfNotPresent
  pullSecrets: []

nodes:
  enabled: true
  replicas: 3
  # The number of pods that create the cluster together. Further pods join it. An upgrade refuses to change it.
  founders: 3
  # Pods whose volume was lost, such as [glimpse-1]. They join again in place of their former selves.
  replace: []
  # Allows an upgrade that restarts the pods while a node is down. The cluster can then lose its quorum.
  restartWhileDown: false
  # The text of glimpse.toml. The chart overrides node.name, node.data_dir, the listen addresses, cluster.advertise,
  # cluster.bootstrap and [cluster.tls]. The text is rendered as a template.
  config: |
    [auth]
    mode = "keystone"

    [auth.keystone]
    auth_url = "http://keystone-api:5000/v3"
    username = "glance"
    password_file = "/etc/glimpse/secrets/keystone-password"
  # An existing Secret, whose files appear in /etc/glimpse/secrets.
  secret: glimpse-secrets
  # An existing Secret with ca.crt, and POD.crt and POD.key for each pod. If empty, the chart generates and keeps one.
  clusterTlsSecret: ""
  storage:
    size: 100Gi
    # If empty, the default storage class is used.
    className: ""
  service:
    type: ClusterIP
    port: 9292
  # The request covers the default caches and buffers, of which 64 uploads take 1 GiB. Decompression, conversion and
  # uploads to S3, Swift or RBD need more. Before you set a memory limit, see docs/reference/sizing.md.
  resources:
    requests:
      cpu: 500m
      memory: 3Gi
  nodeSelector: {}
  tolerations: []

edges:
  enabled: false
  # The text of the edges' configuration. The chart overrides node.data_dir and the listen addresses. The text is
  # rendered as a template.
  config: |
    [edge]
    upstream = "http://{{ include "glimpse.name" . }}:{{ .Values.nodes.service.port }}"
  # An existing Secret, whose files appear in /etc/glimpse/secrets.
  secret: ""
  # A directory on each host, owned by user 42415, in which the cache outlasts the pod. If empty, an emptyDir is used.
  hostPath: ""
  resources:
    requests:
      cpu: 250m
      memory: 1Gi
  nodeSelector: {}
  tolerations: []

# Twice limits.drain_timeout, plus a margin. The chart adds the 10 seconds for which a terminating pod keeps serving.
# Uploads that are still running then fail. Set 3700 to give them all of limits.upload_shutdown_timeout.
terminationGracePeriodSeconds: 100

podAnnotations: {}

podSecurityContext:
  runAsNonRoot: true
  runAsUser: 42415
  runAsGroup: 42415
  fsGroup: 42415
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile:
    type: RuntimeDefault

securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities:
    drop: [ALL]
