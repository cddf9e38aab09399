# Tests of alerts.yml. Run them with `promtool test rules alerts_test.yml`.
# In each case the alert must fire for the instance "bad" and not for the instance "good".

rule_files: [alerts.yml]
evaluation_interval: 1m

tests:
  - name: GlimpseNodeDown
    interval: 1m
    input_series:
      - {series: 'up{job="glimpse-node", instance="bad"}', values: 0x120}
      - {series: 'up{job="glimpse-node", instance="good"}', values: 1x120}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="GlimpseNodeDown", alertstate="firing"})
        eval_time: 20m
        exp_samples: [{labels: '{instance="bad"}', value: 1}]

  - name: GlimpseNodeNotReady
    interval: 1m
    input_series:
      - {series: 'node_ready{job="glimpse-node", instance="bad"}', values: 0x120}
      - {series: 'node_ready{job="glimpse-node", instance="good"}', values: 1x120}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="GlimpseNodeNotReady", alertstate="firing"})
        eval_time: 20m
        exp_samples: [{labels: '{instance="bad"}', value: 1}]

  - name: GlimpseNodeFault
    interval: 1m
    input_series:
      - {series: 'node_faults{job="glimpse-node", instance="bad", kind="login"}', values: 1x120}
      - {series: 'node_faults{job="glimpse-node", instance="good", kind="login"}', values: 0x120}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="GlimpseNodeFault", alertstate="firing"})
        eval_time: 20m
        exp_samples: [{labels: '{instance="bad"}', value: 1}]

  - name: GlimpseQuorumLost
    interval: 1m
    input_series:
      - {series: 'cluster_quorum_margin{job="glimpse-node", instance="bad"}', values: -1x120}
      - {series: 'cluster_quorum_margin{job="glimpse-node", instance="good"}', values: 0x120}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="GlimpseQuorumLost", alertstate="firing"})
        eval_time: 20m
        exp_samples: [{labels: '{instance="bad"}', value: 1}]

  - name: GlimpseQuorumAtRisk
    interval: 1m
    input_series:
      - {series: 'cluster_quorum_margin{job="glimpse-node", instance="bad"}', values: 0x120}
      - {series: 'cluster_quorum_margin{job="glimpse-node", instance="good"}', values: 0x120}
      - {series: 'cluster_voters{job="glimpse-node", instance="bad"}', values: 3x120}
      - {series: 'cluster_voters{job="glimpse-node", instance="good"}', values: 1x120}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="GlimpseQuorumAtRisk", alertstate="firing"})
        eval_time: 20m
        exp_samples: [{labels: '{instance="bad"}', value: 1}]

  - name: GlimpsePeerUnreachable
    interval: 1m
    input_series:
      - {series: 'cluster_peer_reachable{job="glimpse-node", instance="bad", peer="node-3"}', values: 0x120}
      - {series: 'cluster_peer_reachable{job="glimpse-node", instance="good", peer="node-3"}', values: 1x120}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="GlimpsePeerUnreachable", alertstate="firing"})
        eval_time: 20m
        exp_samples: [{labels: '{instance="bad"}', value: 1}]

  - name: GlimpsePeerFarBehind
    interval: 1m
    input_series:
      - {series: 'cluster_peer_far_behind{job="glimpse-node", instance="bad", peer="node-3"}', values: 1x120}
      - {series: 'cluster_peer_far_behind{job="glimpse-node", instance="good", peer="node-3"}', values: 0x120}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="GlimpsePeerFarBehind", alertstate="firing"})
        eval_time: 20m
        exp_samples: [{labels: '{instance="bad"}', value: 1}]

  - name: GlimpseTornWrite
    interval: 1m
    input_series:
      - {series: 'registry_torn_writes{job="glimpse-node", instance="bad"}', values: 1x120}
      - {series: 'registry_torn_writes{job="glimpse-node", instance="good"}', values: 0x120}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="GlimpseTornWrite", alertstate="firing"})
        eval_time: 20m
        exp_samples: [{labels: '{instance="bad"}', value: 1}]

  - name: GlimpseCatalogOverdue
    interval: 1m
    input_series:
      - {series: 'catalog_sync_age_seconds{job="glimpse-node", instance="bad"}', values: 700000x120}
      - {series: 'catalog_sync_age_seconds{job="glimpse-node", instance="good"}', values: 604800x120}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="GlimpseCatalogOverdue", alertstate="firing"})
        eval_time: 20m
        exp_samples: [{labels: '{instance="bad"}', value: 1}]

  - name: GlimpseSnapshotOverdue
    interval: 1m
    input_series:
      - {series: 'snapshot_age_seconds{job="glimpse-node", instance="bad"}', values: 91000x120}
      - {series: 'snapshot_age_seconds{job="glimpse-node", instance="good"}', values: 86400x120}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="GlimpseSnapshotOverdue", alertstate="firing"})
        eval_time: 20m
        exp_samples: [{labels: '{instance="bad"}', value: 1}]

  - name: GlimpseCertificateExpiring
    interval: 1m
    input_series:
      - {series: 'cluster_certificate_expiry_seconds{job="glimpse-node", instance="bad"}', values: 864000x120}
      - {series: 'cluster_certificate_expiry_seconds{job="glimpse-node", instance="good"}', values: 0x120}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="GlimpseCertificateExpiring", alertstate="firing"})
        eval_time: 20m
        exp_samples: [{labels: '{instance="bad"}', value: 1}]

  - name: GlimpseImagesLost
    interval: 1m
    input_series:
      - {series: 'images_lost{job="glimpse-node", instance="bad"}', values: 1x120}
      - {series: 'images_lost{job="glimpse-node", instance="good"}', values: 0x120}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="GlimpseImagesLost", alertstate="firing"})
        eval_time: 20m
        exp_samples: [{labels: '{instance="bad"}', value: 1}]

  - name: GlimpseImagesUnavailable
    interval: 1m
    input_series:
      - {series: 'images_unavailable{job="glimpse-node", instance="bad"}', values: 1x120}
      - {series: 'images_unavailable{job="glimpse-node", instance="good"}', values: 0x120}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="GlimpseImagesUnavailable", alertstate="firing"})
        eval_time: 20m
        exp_samples: [{labels: '{instance="bad"}', value: 1}]

  - name: GlimpseTooFewCopies
    interval: 1m
    input_series:
      - {series: 'images_short_of_reachable_copies{job="glimpse-node", instance="bad"}', values: 3x120}
      - {series: 'images_short_of_reachable_copies{job="glimpse-node", instance="good"}', values: 0x120}
      - {series: 'images_short_of_copies{job="glimpse-node", instance="bad"}', values: 0x120}
      - {series: 'images_short_of_copies{job="glimpse-node", instance="good"}', values: 0x120}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="GlimpseTooFewCopies", alertstate="firing"})
        eval_time: 20m
        exp_samples: [{labels: '{instance="bad"}', value: 1}]

  - name: GlimpseDefectiveCopies
    interval: 1m
    input_series:
      - {series: 'audit_defective_copies{job="glimpse-node", instance="bad"}', values: 1x120}
      - {series: 'audit_defective_copies{job="glimpse-node", instance="good"}', values: 0x120}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="GlimpseDefectiveCopies", alertstate="firing"})
        eval_time: 20m
        exp_samples: [{labels: '{instance="bad"}', value: 1}]

  - name: GlimpseScrubIncomplete
    interval: 1m
    input_series:
      - {series: 'audit_unchecked_copies{job="glimpse-node", instance="bad"}', values: 2x120}
      - {series: 'audit_unchecked_copies{job="glimpse-node", instance="good"}', values: 0x120}
      - {series: 'audit_last_pass_timestamp_seconds{job="glimpse-node", instance="bad"}', values: 1x120}
      - {series: 'audit_last_pass_timestamp_seconds{job="glimpse-node", instance="good"}', values: 1x120}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="GlimpseScrubIncomplete", alertstate="firing"})
        eval_time: 70m
        exp_samples: [{labels: '{instance="bad"}', value: 1}]

  - name: GlimpseStoreDown
    interval: 1m
    input_series:
      - {series: 'store_up{job="glimpse-node", instance="bad", store="ceph"}', values: 0x120}
      - {series: 'store_up{job="glimpse-node", instance="good", store="ceph"}', values: 1x120}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="GlimpseStoreDown", alertstate="firing"})
        eval_time: 20m
        exp_samples: [{labels: '{instance="bad"}', value: 1}]

  - name: GlimpseDiskFull
    interval: 1m
    input_series:
      - {series: 'disk_free_bytes{job="glimpse-node", instance="bad", path="/data"}', values: 55x120}
      - {series: 'disk_free_bytes{job="glimpse-node", instance="good", path="/data"}', values: 100x120}
      - {series: 'disk_reserved_bytes{job="glimpse-node", instance="bad", path="/data"}', values: 50x120}
      - {series: 'disk_reserved_bytes{job="glimpse-node", instance="good", path="/data"}', values: 50x120}
      - {series: 'disk_size_bytes{job="glimpse-node", instance="bad", path="/data"}', values: 1000x120}
      - {series: 'disk_size_bytes{job="glimpse-node", instance="good", path="/data"}', values: 1000x120}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="GlimpseDiskFull", alertstate="firing"})
        eval_time: 20m
        exp_samples: [{labels: '{instance="bad"}', value: 1}]

  - name: GlimpseDiskSpaceLow
    interval: 1m
    input_series:
      - {series: 'disk_free_bytes{job="glimpse-node", instance="bad", path="/data"}', values: 140x120}
      - {series: 'disk_free_bytes{job="glimpse-node", instance="good", path="/data"}', values: 160x120}
      - {series: 'disk_reserved_bytes{job="glimpse-node", instance="bad", path="/data"}', values: 50x120}
      - {series: 'disk_reserved_bytes{job="glimpse-node", instance="good", path="/data"}', values: 50x120}
      - {series: 'disk_size_bytes{job="glimpse-node", instance="bad", path="/data"}', values: 1000x120}
      - {series: 'disk_size_bytes{job="glimpse-node", instance="good", path="/data"}', values: 1000x120}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="GlimpseDiskSpaceLow", alertstate="firing"})
        eval_time: 20m
        exp_samples: [{labels: '{instance="bad"}', value: 1}]

  - name: GlimpseCacheDiskLost
    interval: 1m
    input_series:
      - {series: 'cache_pool_lost{job="glimpse-node", instance="bad"}', values: 1x120}
      - {series: 'cache_pool_lost{job="glimpse-node", instance="good"}', values: 0x120}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="GlimpseCacheDiskLost", alertstate="firing"})
        eval_time: 20m
        exp_samples: [{labels: '{instance="bad"}', value: 1}]

  - name: GlimpseUploadsFail
    interval: 1m
    input_series:
      - {series: 'service_impaired{job="glimpse-node", instance="bad", kind="uploads"}', values: 2x120}
      - {series: 'service_impaired{job="glimpse-node", instance="good", kind="uploads"}', values: 1x120}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="GlimpseUploadsFail", alertstate="firing"})
        eval_time: 20m
        exp_samples: [{labels: '{instance="bad"}', value: 1}]

  - name: GlimpseServerErrors
    interval: 1m
    input_series:
      - {series: 'http_requests_total{job="glimpse-node", instance="bad", status="5xx"}', values: 0+10x120}
      - {series: 'http_requests_total{job="glimpse-node", instance="good", status="5xx"}', values: 0+1x120}
      - {series: 'http_requests_total{job="glimpse-node", instance="bad", status="2xx"}', values: 0+90x120}
      - {series: 'http_requests_total{job="glimpse-node", instance="good", status="2xx"}', values: 0+99x120}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="GlimpseServerErrors", alertstate="firing"})
        eval_time: 20m
        exp_samples: [{labels: '{instance="bad"}', value: 1}]

  - name: GlimpseReloadFailed
    interval: 1m
    input_series:
      - {series: 'config_stale{job="glimpse-node", instance="bad"}', values: 0x120}
      - {series: 'config_stale{job="glimpse-node", instance="good"}', values: 0x120}
      - {series: 'policy_stale{job="glimpse-node", instance="bad"}', values: 1x120}
      - {series: 'policy_stale{job="glimpse-node", instance="good"}', values: 0x120}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="GlimpseReloadFailed", alertstate="firing"})
        eval_time: 20m
        exp_samples: [{labels: '{instance="bad"}', value: 1}]

  - name: GlimpseJobMisnamed
    interval: 1m
    input_series:
      - {series: 'policy_stale{job="images", instance="bad"}', values: 0x120}
      - {series: 'policy_stale{job="images", instance="good"}', values: 0x120}
      - {series: 'policy_stale{job="glimpse-edge", instance="good"}', values: 0x120}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="GlimpseJobMisnamed", alertstate="firing"})
        eval_time: 20m
        exp_samples: [{labels: '{instance="bad"}', value: 1}]

  - name: GlimpseLogLinesDropped
    interval: 1m
    input_series:
      - {series: 'log_dropped_lines_total{job="glimpse-node", instance="bad"}', values: 0+1x120}
      - {series: 'log_dropped_lines_total{job="glimpse-node", instance="good"}', values: 5x120}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="GlimpseLogLinesDropped", alertstate="firing"})
        eval_time: 20m
        exp_samples: [{labels: '{instance="bad"}', value: 1}]

  - name: GlimpseNotificationsDelayed
    interval: 1m
    input_series:
      - {series: 'notifications_backlog_age_seconds{job="glimpse-node", instance="bad"}', values: 400x120}
      - {series: 'notifications_backlog_age_seconds{job="glimpse-node", instance="good"}', values: 20x120}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="GlimpseNotificationsDelayed", alertstate="firing"})
        eval_time: 20m
        exp_samples: [{labels: '{instance="bad"}', value: 1}]

  - name: GlimpseNotificationsDropped
    interval: 1m
    input_series:
      - {series: 'notifications_dropped_total{job="glimpse-node", instance="bad"}', values: 0+1x120}
      - {series: 'notifications_dropped_total{job="glimpse-node", instance="good"}', values: 5x120}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="GlimpseNotificationsDropped", alertstate="firing"})
        eval_time: 20m
        exp_samples: [{labels: '{instance="bad"}', value: 1}]

  - name: GlimpseWorkerPaused
    interval: 1m
    input_series:
      - {series: 'worker_paused{job="glimpse-node", instance="bad", worker="reaper"}', values: 0x120}
      - {series: 'worker_paused{job="glimpse-node", instance="good", worker="reaper"}', values: 0x120}
      - {series: 'worker_dry_run{job="glimpse-node", instance="bad", worker="reaper"}', values: 1x120}
      - {series: 'worker_dry_run{job="glimpse-node", instance="good", worker="reaper"}', values: 0x120}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="GlimpseWorkerPaused", alertstate="firing"})
        eval_time: 70m
        exp_samples: [{labels: '{instance="bad"}', value: 1}]

  - name: GlimpseWorkerFailing
    interval: 1m
    input_series:
      - {series: 'worker_quarantined_items{job="glimpse-node", instance="bad", worker="reaper"}', values: 1x120}
      - {series: 'worker_quarantined_items{job="glimpse-node", instance="good", worker="reaper"}', values: 0x120}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="GlimpseWorkerFailing", alertstate="firing"})
        eval_time: 20m
        exp_samples: [{labels: '{instance="bad"}', value: 1}]

  - name: GlimpseWorkerBehind
    interval: 1m
    input_series:
      - {series: 'worker_backlog_age_seconds{job="glimpse-node", instance="bad", worker="reaper"}', values: 22000x120}
      - {series: 'worker_backlog_age_seconds{job="glimpse-node", instance="good", worker="reaper"}', values: 3600x120}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="GlimpseWorkerBehind", alertstate="firing"})
        eval_time: 20m
        exp_samples: [{labels: '{instance="bad"}', value: 1}]

  - name: GlimpseKeysNotDeleted
    interval: 1m
    input_series:
      - {series: 'purger_left_keys_total{job="glimpse-node", instance="bad"}', values: 0+1x120}
      - {series: 'purger_left_keys_total{job="glimpse-node", instance="good"}', values: 5x120}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="GlimpseKeysNotDeleted", alertstate="firing"})
        eval_time: 20m
        exp_samples: [{labels: '{instance="bad"}', value: 1}]

  - name: GlimpseEdgeDown
    interval: 1m
    input_series:
      - {series: 'up{job="glimpse-edge", instance="bad"}', values: 0x120}
      - {series: 'up{job="glimpse-edge", instance="good"}', values: 1x120}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="GlimpseEdgeDown", alertstate="firing"})
        eval_time: 20m
        exp_samples: [{labels: '{instance="bad"}', value: 1}]

  - name: GlimpseEdgeOffline
    interval: 1m
    input_series:
      - {series: 'edge_offline{job="glimpse-edge", instance="bad"}', values: 1x120}
      - {series: 'edge_offline{job="glimpse-edge", instance="good"}', values: 0x120}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="GlimpseEdgeOffline", alertstate="firing"})
        eval_time: 20m
        exp_samples: [{labels: '{instance="bad"}', value: 1}]

  - name: GlimpseEdgeDownloadsFail
    interval: 1m
    input_series:
      - {series: 'edge_downloads_impaired{job="glimpse-edge", instance="bad"}', values: 2x120}
      - {series: 'edge_offline{job="glimpse-edge", instance="bad"}', values: 0x120}
      - {series: 'edge_downloads_impaired{job="glimpse-edge", instance="offline"}', values: 2x120}
      - {series: 'edge_offline{job="glimpse-edge", instance="offline"}', values: 1x120}
      - {series: 'edge_downloads_impaired{job="glimpse-edge", instance="good"}', values: 1x120}
      - {series: 'edge_offline{job="glimpse-edge", instance="good"}', values: 0x120}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="GlimpseEdgeDownloadsFail", alertstate="firing"})
        eval_time: 20m
        exp_samples: [{labels: '{instance="bad"}', value: 1}]

  - name: GlimpseEdgeHashMismatch
    interval: 1m
    input_series:
      - {series: 'edge_mismatches_total{job="glimpse-edge", instance="bad"}', values: 0+1x120}
      - {series: 'edge_mismatches_total{job="glimpse-edge", instance="good"}', values: 5x120}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="GlimpseEdgeHashMismatch", alertstate="firing"})
        eval_time: 20m
        exp_samples: [{labels: '{instance="bad"}', value: 1}]

  - name: GlimpseGuestWaiting
    interval: 1m
    input_series:
      - {series: 'edge_nova_longest_read_wait_seconds{job="glimpse-edge", instance="bad"}', values: 0+60x10}
      - {series: 'edge_nova_longest_read_wait_seconds{job="glimpse-edge", instance="good"}', values: 2x10}
      - {series: 'edge_nova_longest_read_wait_seconds{job="glimpse-edge", instance="old"}', values: 0+60x10}
      - {series: 'edge_nova_affected_instances{job="glimpse-edge", instance="bad", state="waiting"}', values: 0x10}
      - {series: 'edge_nova_affected_instances{job="glimpse-edge", instance="bad", server="a", state="waiting"}', values: 1x10}
      - {series: 'edge_nova_affected_instances{job="glimpse-edge", instance="good", server="b", state="waiting"}', values: 1x10}
    promql_expr_test:
      - expr: count by (instance, server) (ALERTS{alertname="GlimpseGuestWaiting", alertstate="firing"})
        eval_time: 2m
        exp_samples: [{labels: '{instance="bad", server="a"}', value: 1}, {labels: '{instance="old"}', value: 1}]

  - name: GlimpseGuestDataUnavailable
    interval: 1m
    input_series:
      - {series: 'edge_nova_affected_instances{job="glimpse-edge", instance="bad", server="a", state="lost"}', values: 1x10}
      - {series: 'edge_nova_affected_instances{job="glimpse-edge", instance="good", server="b", state="refused"}', values: 1 stale}
    promql_expr_test:
      - expr: count by (instance, server) (ALERTS{alertname="GlimpseGuestDataUnavailable", alertstate="firing"})
        eval_time: 3m
        exp_samples: [{labels: '{instance="bad", server="a"}', value: 1}]

  - name: GlimpseEdgeNovaProblem
    interval: 1m
    input_series:
      - {series: 'edge_nova_problems{job="glimpse-edge", instance="bad"}', values: 1x120}
      - {series: 'edge_nova_problems{job="glimpse-edge", instance="good"}', values: 0x120}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="GlimpseEdgeNovaProblem", alertstate="firing"})
        eval_time: 20m
        exp_samples: [{labels: '{instance="bad"}', value: 1}]
