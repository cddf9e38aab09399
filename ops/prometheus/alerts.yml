# Alert rules for Glimpse. docs/runbooks.md says what to do about each, and alerts_test.yml tests them.
# They expect the job names of prometheus.yml in this directory: glimpse-node and glimpse-edge.

groups:
  - name: glimpse-cluster
    rules:
      - alert: GlimpseNodeDown
        expr: up{job="glimpse-node"} == 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: Prometheus cannot reach the node {{ $labels.instance }}.
          runbook: docs/runbooks.md#glimpsenodedown

      - alert: GlimpseNodeNotReady
        expr: node_ready{job="glimpse-node"} == 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: The node {{ $labels.instance }} is not ready.
          runbook: docs/runbooks.md#glimpsenodenotready

      - alert: GlimpseNodeFault
        # A fault that shows only under load can end each time the node leaves the load balancer.
        expr: max_over_time(node_faults{job="glimpse-node"}[1m]) > 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: The node {{ $labels.instance }} has a fault of the kind {{ $labels.kind }}.
          runbook: docs/runbooks.md#glimpsenodefault

      - alert: GlimpseQuorumLost
        expr: cluster_quorum_margin{job="glimpse-node"} < 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: The node {{ $labels.instance }} reaches no quorum and cannot serve metadata.
          runbook: docs/runbooks.md#glimpsequorumlost

      - alert: GlimpseQuorumAtRisk
        expr: cluster_quorum_margin{job="glimpse-node"} == 0 and cluster_voters > 2
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: The cluster of {{ $labels.instance }} stops if one more voter fails.
          runbook: docs/runbooks.md#glimpsequorumatrisk

      - alert: GlimpsePeerUnreachable
        expr: cluster_peer_reachable{job="glimpse-node"} == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The node {{ $labels.instance }} cannot reach {{ $labels.peer }}.
          runbook: docs/runbooks.md#glimpsepeerunreachable

      - alert: GlimpsePeerFarBehind
        expr: cluster_peer_far_behind{job="glimpse-node"} == 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: The node {{ $labels.peer }} does not keep up with the Raft log.
          runbook: docs/runbooks.md#glimpsepeerfarbehind

      - alert: GlimpseTornWrite
        expr: registry_torn_writes{job="glimpse-node"} > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: The node {{ $labels.instance }} found a damaged write at the end of its Raft log.
          runbook: docs/runbooks.md#glimpsetornwrite

      - alert: GlimpseCatalogOverdue
        expr: catalog_sync_age_seconds{job="glimpse-node"} > 8 * 86400
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: The node {{ $labels.instance }} has seen no successful sync of a catalog entry for 8 days.
          runbook: docs/runbooks.md#glimpsecatalogoverdue

      - alert: GlimpseSnapshotOverdue
        expr: snapshot_age_seconds{job="glimpse-node"} > 25 * 3600
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: The node {{ $labels.instance }} has seen no scheduled snapshot for 25 hours.
          runbook: docs/runbooks.md#glimpsesnapshotoverdue

      - alert: GlimpseCertificateExpiring
        expr: |
          (cluster_certificate_expiry_seconds{job="glimpse-node"} > 0) - time() < 14 * 86400
          or (edge_site_certificate_expiry_seconds{job="glimpse-edge"} > 0) - time() < 14 * 86400
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: The peer certificate of {{ $labels.instance }} expires within 14 days.
          runbook: docs/runbooks.md#glimpsecertificateexpiring

  - name: glimpse-data
    rules:
      - alert: GlimpseImagesLost
        expr: images_lost{job="glimpse-node"} > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: The node {{ $labels.instance }} reports images whose copies are all defective.
          runbook: docs/runbooks.md#glimpseimageslost

      - alert: GlimpseImagesUnavailable
        expr: images_unavailable{job="glimpse-node"} > 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: The node {{ $labels.instance }} cannot read any copy of some images.
          runbook: docs/runbooks.md#glimpseimagesunavailable

      - alert: GlimpseTooFewCopies
        expr: |
          images_short_of_reachable_copies{job="glimpse-node"} > 0
          or images_short_of_copies{job="glimpse-node"} > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: The node {{ $labels.instance }} reports images with too few healthy, reachable copies.
          runbook: docs/runbooks.md#glimpsetoofewcopies

      - alert: GlimpseDefectiveCopies
        expr: audit_defective_copies{job="glimpse-node"} > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: Scrubbing on {{ $labels.instance }} found missing or corrupt copies.
          runbook: docs/runbooks.md#glimpsedefectivecopies

      - alert: GlimpseScrubIncomplete
        expr: |
          audit_unchecked_copies{job="glimpse-node"} > 0
          or time() - (audit_last_pass_timestamp_seconds{job="glimpse-node"} > 0) > 45 * 86400
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: Scrubbing on {{ $labels.instance }} skips copies or has not finished a pass for 45 days.
          runbook: docs/runbooks.md#glimpsescrubincomplete

      - alert: GlimpseStoreDown
        expr: store_up{job="glimpse-node"} == 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: The node {{ $labels.instance }} cannot use the store {{ $labels.store }}.
          runbook: docs/runbooks.md#glimpsestoredown

      - alert: GlimpseDiskFull
        expr: (disk_free_bytes{job="glimpse-node"} - disk_reserved_bytes) / disk_size_bytes < 0.01
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: The disk of {{ $labels.path }} on {{ $labels.instance }} is full.
          runbook: docs/runbooks.md#glimpsediskfull

      - alert: GlimpseDiskSpaceLow
        expr: (disk_free_bytes{job=~"glimpse-(node|edge)"} - disk_reserved_bytes) / disk_size_bytes < 0.10
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: Less than 10% of the disk of {{ $labels.path }} on {{ $labels.instance }} is available.
          runbook: docs/runbooks.md#glimpsediskspacelow

      - alert: GlimpseCacheDiskLost
        expr: cache_pool_lost{job="glimpse-node"} == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The cache disk of {{ $labels.instance }} is lost or not writable.
          runbook: docs/runbooks.md#glimpsecachedisklost

  - name: glimpse-service
    rules:
      - alert: GlimpseUploadsFail
        expr: service_impaired{job="glimpse-node", kind="uploads"} == 2
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: The node {{ $labels.instance }} reports that no image can be uploaded to the default store.
          runbook: docs/runbooks.md#glimpseuploadsfail

      - alert: GlimpseServerErrors
        expr: |
          sum without (route, method, status) (rate(http_requests_total{job="glimpse-node", status="5xx"}[5m]))
          / sum without (route, method, status) (rate(http_requests_total{job="glimpse-node"}[5m])) > 0.05
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: More than 5% of the requests to {{ $labels.instance }} fail with a server error.
          runbook: docs/runbooks.md#glimpseservererrors

      - alert: GlimpseReloadFailed
        expr: config_stale{job=~"glimpse-(node|edge)"} == 1 or policy_stale{job=~"glimpse-(node|edge)"} == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} rejected a changed configuration or policy and uses the previous one."
          runbook: docs/runbooks.md#glimpsereloadfailed

      - alert: GlimpseJobMisnamed
        # Every node and edge has this metric. The other rules would silently ignore one under another job name.
        expr: policy_stale unless on (instance) policy_stale{job=~"glimpse-(node|edge)"}
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: No other alert covers {{ $labels.instance }}, because its job is named {{ $labels.job }}.
          runbook: docs/runbooks.md#glimpsejobmisnamed

      - alert: GlimpseLogLinesDropped
        expr: increase(log_dropped_lines_total{job=~"glimpse-(node|edge)"}[10m]) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} cannot write all of its log."
          runbook: docs/runbooks.md#glimpseloglinesdropped

      - alert: GlimpseNotificationsDelayed
        expr: notifications_backlog_age_seconds{job="glimpse-node"} > 300
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Notifications for {{ $labels.destination }} have waited for more than 5 minutes.
          runbook: docs/runbooks.md#glimpsenotificationsdelayed

      - alert: GlimpseNotificationsDropped
        expr: >-
          increase(notifications_dropped_total{job="glimpse-node"}[1h]) > 0
          or increase(notifications_oversized_total{job="glimpse-node"}[1h]) > 0
        labels: {severity: critical}
        annotations:
          summary: Notifications for {{ $labels.destination }} were dropped.
          runbook: docs/runbooks.md#glimpsenotificationsdropped

  - name: glimpse-workers
    rules:
      - alert: GlimpseWorkerPaused
        expr: worker_paused{job="glimpse-node"} == 1 or worker_dry_run{job="glimpse-node"} == 1
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: The worker {{ $labels.worker }} on {{ $labels.instance }} is paused or in dry-run mode.
          runbook: docs/runbooks.md#glimpseworkerpaused

      - alert: GlimpseWorkerFailing
        expr: worker_quarantined_items{job="glimpse-node"} > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: The worker {{ $labels.worker }} on {{ $labels.instance }} keeps failing on some items.
          runbook: docs/runbooks.md#glimpseworkerfailing

      - alert: GlimpseWorkerBehind
        expr: worker_backlog_age_seconds{job="glimpse-node"} > 6 * 3600
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: Work has waited over 6 hours for the worker {{ $labels.worker }} on {{ $labels.instance }}.
          runbook: docs/runbooks.md#glimpseworkerbehind

      - alert: GlimpseKeysNotDeleted
        expr: |
          increase(purger_unremembered_keys_total{job="glimpse-node"}[1h]) > 0
          or increase(purger_left_keys_total{job="glimpse-node"}[1h]) > 0
        labels: {severity: warning}
        annotations:
          summary: The node {{ $labels.instance }} did not delete the encryption keys of some deleted images.
          runbook: docs/runbooks.md#glimpsekeysnotdeleted

  - name: glimpse-edges
    rules:
      - alert: GlimpseEdgeDown
        expr: up{job="glimpse-edge"} == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Prometheus cannot reach the edge {{ $labels.instance }}.
          runbook: docs/runbooks.md#glimpseedgedown

      - alert: GlimpseEdgeOffline
        expr: edge_offline{job="glimpse-edge"} == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The edge {{ $labels.instance }} cannot reach its upstream.
          runbook: docs/runbooks.md#glimpseedgeoffline

      - alert: GlimpseEdgeDownloadsFail
        # GlimpseEdgeOffline covers an edge that reaches no upstream.
        expr: edge_downloads_impaired{job="glimpse-edge"} == 2 and edge_offline == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The edge {{ $labels.instance }} reaches its upstream, but downloads fail.
          runbook: docs/runbooks.md#glimpseedgedownloadsfail

      - alert: GlimpseEdgeHashMismatch
        expr: increase(edge_mismatches_total{job="glimpse-edge"}[1h]) > 0
        labels: {severity: critical}
        annotations:
          summary: The edge {{ $labels.instance }} received data that does not match the image's hash.
          runbook: docs/runbooks.md#glimpseedgehashmismatch

      - alert: GlimpseGuestWaiting
        # The last line is for edges that do not name the instances.
        expr: >
          edge_nova_affected_instances{job="glimpse-edge", state="waiting"} > 0
          and on (instance) edge_nova_longest_read_wait_seconds{job="glimpse-edge"} > 30
          or on (instance) edge_nova_longest_read_wait_seconds{job="glimpse-edge"} > 30
        labels: {severity: critical}
        annotations:
          summary: A guest {{ with $labels.server }}({{ . }}) {{ end }}on {{ $labels.instance }} has waited for its disk for more than 30 seconds.
          runbook: docs/runbooks.md#glimpseguestwaiting

      - alert: GlimpseGuestDataUnavailable
        expr: edge_nova_affected_instances{job="glimpse-edge", state=~"refused|lost"} > 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: The guest {{ $labels.server }} on {{ $labels.instance }} cannot get the rest of its image.
          runbook: docs/runbooks.md#glimpseguestdataunavailable

      - alert: GlimpseEdgeNovaProblem
        expr: edge_nova_problems{job="glimpse-edge"} > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: The edge {{ $labels.instance }} cannot offer images to Nova.
          runbook: docs/runbooks.md#glimpseedgenovaproblem
