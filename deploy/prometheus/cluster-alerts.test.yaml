# promtool test rules deploy/prometheus/cluster-alerts.test.yaml
rule_files: [cluster-alerts.yaml]
evaluation_interval: 1m

tests:
  # Cluster a is damaged. In cluster b, only a follower that is cut off says so.
  - interval: 1m
    input_series:
      - {series: 'downpour_coordinator_raft_is_leader{namespace="a", instance="1"}', values: 1x20}
      - {series: 'downpour_coordinator_raft_is_leader{namespace="b", instance="1"}', values: 1x20}
      - {series: 'downpour_coordinator_raft_is_leader{namespace="b", instance="2"}', values: 0x20}
      - {series: 'downpour_coordinator_shards_lost{namespace="a", instance="1"}', values: 2x20}
      - {series: 'downpour_coordinator_shards_lost{namespace="b", instance="1"}', values: 0x20}
      - {series: 'downpour_coordinator_shards_lost{namespace="b", instance="2"}', values: 2x20}
      - {series: 'downpour_coordinator_servers_dead{namespace="a", instance="1"}', values: 2x20}
      - {series: 'downpour_coordinator_servers_dead{namespace="b", instance="1"}', values: 0x20}
      - {series: 'downpour_coordinator_servers_dead{namespace="b", instance="2"}', values: 2x20}
      - {series: 'downpour_coordinator_shards_under_replicated{namespace="a", instance="1"}', values: 2x20}
      - {series: 'downpour_coordinator_shards_under_replicated{namespace="b", instance="1"}', values: 0x20}
      - {series: 'downpour_coordinator_shards_under_replicated{namespace="b", instance="2"}', values: 2x20}
      - {series: 'downpour_coordinator_server_slow{namespace="a", instance="1", server="ps-1"}', values: 1x20}
      - {series: 'downpour_coordinator_server_slow{namespace="b", instance="2", server="ps-1"}', values: 1x20}
    alert_rule_test:
      - eval_time: 2m
        alertname: DownpourServerSlow
        exp_alerts:
          - exp_labels: {namespace: a, server: ps-1, severity: warning}
            exp_annotations: {summary: 'Parameter server ps-1 is much slower than its peers, or loses packets.'}
      - eval_time: 2m
        alertname: DownpourShardsLost
        exp_alerts:
          - exp_labels: {namespace: a, severity: critical}
            exp_annotations: {summary: 2 shards have no live replica.}
      - {eval_time: 2m, alertname: DownpourServerDead, exp_alerts: []}
      - eval_time: 6m
        alertname: DownpourServerDead
        exp_alerts:
          - exp_labels: {namespace: a, severity: warning}
            exp_annotations: {summary: 2 parameter servers are dead.}
      - {eval_time: 10m, alertname: DownpourUnderReplicated, exp_alerts: []}
      - eval_time: 16m
        alertname: DownpourUnderReplicated
        exp_alerts:
          - exp_labels: {namespace: a, severity: warning}
            exp_annotations: {summary: 2 shards have too few replicas.}
      - {eval_time: 16m, alertname: DownpourNoLeader, exp_alerts: []}
      - {eval_time: 16m, alertname: DownpourCoordinatorsMissing, exp_alerts: []}

  # Cluster a holds one election after another. Cluster b changes its leader once.
  - interval: 1m
    input_series:
      - {series: 'downpour_coordinator_raft_is_leader{namespace="a", instance="1"}', values: 0x10}
      - {series: 'downpour_coordinator_raft_is_leader{namespace="b", instance="1"}', values: 1x5 0x4}
      - {series: 'downpour_coordinator_raft_is_leader{namespace="b", instance="2"}', values: 0x5 1x4}
      - {series: 'downpour_coordinator_raft_term{namespace="a", instance="1"}', values: 1+1x10}
      - {series: 'downpour_coordinator_raft_term{namespace="b", instance="1"}', values: 1x5 2x4}
    alert_rule_test:
      - eval_time: 10m
        alertname: DownpourNoLeader
        exp_alerts:
          - exp_labels: {namespace: a, severity: critical}
            exp_annotations: {summary: The coordinators have no leader.}
      - eval_time: 10m
        alertname: DownpourFrequentElections
        exp_alerts:
          - exp_labels: {namespace: a, severity: warning}
            exp_annotations: {summary: The coordinators held more than 5 elections in 15 minutes.}

  # The only coordinator of cluster a stops, and so does a target that is no coordinator.
  - interval: 1m
    input_series:
      - {series: 'downpour_coordinator_raft_is_leader{namespace="a", instance="1"}', values: 1x2 stale}
      - {series: 'downpour_coordinator_raft_term{namespace="a", instance="1"}', values: 1x2 stale}
      - {series: 'up{namespace="a", instance="1"}', values: 1x2 0x10}
      - {series: 'downpour_coordinator_raft_is_leader{namespace="b", instance="1"}', values: 1x12}
      - {series: 'downpour_coordinator_raft_term{namespace="b", instance="1"}', values: 1x12}
      - {series: 'up{namespace="b", instance="1"}', values: 1x12}
      - {series: 'up{instance="other"}', values: 0x12}
    alert_rule_test:
      - eval_time: 10m
        alertname: DownpourCoordinatorsMissing
        exp_alerts:
          - exp_labels: {namespace: a, severity: critical}
            exp_annotations: {summary: Prometheus cannot scrape any coordinator.}
      - eval_time: 10m
        alertname: DownpourCoordinatorDown
        exp_alerts:
          - exp_labels: {namespace: a, instance: "1", severity: warning}
            exp_annotations: {summary: Coordinator 1 is down.}

  # No coordinator was ever scraped.
  - interval: 1m
    input_series:
      - {series: 'up{instance="other"}', values: 1x10}
    alert_rule_test:
      - eval_time: 10m
        alertname: DownpourCoordinatorsMissing
        exp_alerts:
          - exp_labels: {severity: critical}
            exp_annotations: {summary: Prometheus cannot scrape any coordinator.}

  # Job "honored" was never saved, and is scraped with `honor_labels`.
  - interval: 1m
    input_series:
      - series: 'downpour_coordinator_checkpoint_last_success_timestamp_seconds{namespace="a", exported_job="failing"}'
        values: 10x10
      - series: 'downpour_coordinator_checkpoint_failed_timestamp_seconds{namespace="a", exported_job="failing"}'
        values: 20x10
      - series: 'downpour_coordinator_checkpoint_last_success_timestamp_seconds{namespace="a", exported_job="recovered"}'
        values: 30x10
      - series: 'downpour_coordinator_checkpoint_failed_timestamp_seconds{namespace="a", exported_job="recovered"}'
        values: 20x10
      - {series: 'downpour_coordinator_checkpoint_failed_timestamp_seconds{job="honored"}', values: 20x10}
    alert_rule_test:
      - eval_time: 10m
        alertname: DownpourCheckpointFailed
        exp_alerts:
          - exp_labels: {namespace: a, exported_job: failing, severity: warning}
            exp_annotations: {summary: The last checkpoint of job failing failed.}
          - exp_labels: {job: honored, severity: warning}
            exp_annotations: {summary: The last checkpoint of job honored failed.}

  # Cluster b has no workers.
  - interval: 1m
    input_series:
      - series: 'downpour_coordinator_checkpoint_last_success_timestamp_seconds{namespace="a", exported_job="stuck"}'
        values: 0x50
      - series: 'downpour_coordinator_checkpoint_last_success_timestamp_seconds{namespace="a", exported_job="saved"}'
        values: 0+60x50
      - series: 'downpour_coordinator_checkpoint_last_success_timestamp_seconds{namespace="b", exported_job="done"}'
        values: 0x50
      - {series: 'downpour_coordinator_sessions{namespace="a", instance="1"}', values: 2x50}
      - {series: 'downpour_coordinator_sessions{namespace="b", instance="1"}', values: 0x50}
    alert_rule_test:
      - eval_time: 50m
        alertname: DownpourCheckpointTooOld
        exp_alerts:
          - exp_labels: {namespace: a, exported_job: stuck, severity: warning}
            exp_annotations: {summary: Job stuck has had no checkpoint for more than 30 minutes.}

  # A tenth of the slow instance's requests take seconds.
  - interval: 1m
    input_series:
      - {series: 'downpour_coordinator_raft_persist_seconds_bucket{instance="slow", le="0.1"}', values: 0+90x20}
      - {series: 'downpour_coordinator_raft_persist_seconds_bucket{instance="slow", le="4.0"}', values: 0+100x20}
      - {series: 'downpour_coordinator_raft_persist_seconds_bucket{instance="slow", le="+Inf"}', values: 0+100x20}
      - {series: 'downpour_coordinator_raft_persist_seconds_bucket{instance="fast", le="0.1"}', values: 0+100x20}
      - {series: 'downpour_coordinator_raft_persist_seconds_bucket{instance="fast", le="+Inf"}', values: 0+100x20}
      - {series: 'downpour_ps_push_seconds_bucket{instance="slow", le="0.1"}', values: 0+90x20}
      - {series: 'downpour_ps_push_seconds_bucket{instance="slow", le="4.0"}', values: 0+100x20}
      - {series: 'downpour_ps_push_seconds_bucket{instance="slow", le="+Inf"}', values: 0+100x20}
      - {series: 'downpour_ps_push_seconds_bucket{instance="fast", le="0.1"}', values: 0+100x20}
      - {series: 'downpour_ps_push_seconds_bucket{instance="fast", le="+Inf"}', values: 0+100x20}
    alert_rule_test:
      - eval_time: 20m
        alertname: DownpourCoordinatorDiskSlow
        exp_alerts:
          - exp_labels: {instance: slow, severity: warning}
            exp_annotations: {summary: Log writes on coordinator slow take more than 250 ms.}
      - eval_time: 20m
        alertname: DownpourPushesSlow
        exp_alerts:
          - exp_labels: {instance: slow, severity: warning}
            exp_annotations: {summary: Pushes to server slow take more than 1 second.}

  # Only counters that rise cause an alert.
  - interval: 1m
    input_series:
      - {series: 'downpour_ps_rejected_keys_total{instance="bad"}', values: 0x15 1x4}
      - {series: 'downpour_ps_rejected_keys_total{instance="good"}', values: 1x20}
      - {series: 'downpour_ps_not_stored_elements_total{instance="bad"}', values: 0x15 1x4}
      - {series: 'downpour_ps_not_stored_elements_total{instance="good"}', values: 1x20}
      - {series: 'downpour_ps_diverged_replicas_total{instance="bad"}', values: 0x15 1x4}
      - {series: 'downpour_ps_diverged_replicas_total{instance="good"}', values: 1x20}
    alert_rule_test:
      - eval_time: 20m
        alertname: DownpourKeysRejected
        exp_alerts:
          - exp_labels: {instance: bad, severity: warning}
            exp_annotations: {summary: Server bad is out of memory and rejects new keys.}
      - eval_time: 20m
        alertname: DownpourNonFiniteUpdates
        exp_alerts:
          - exp_labels: {instance: bad, severity: warning}
            exp_annotations: {summary: Server bad skipped updates whose result is not finite.}
      - eval_time: 20m
        alertname: DownpourReplicaDiverged
        exp_alerts:
          - exp_labels: {instance: bad, severity: warning}
            exp_annotations: {summary: A replica differed from its primary on server bad.}
  # One disk is in trouble, one is fine, and one server has none.
  - interval: 1m
    input_series:
      - {series: 'downpour_ps_disk_used_bytes{instance="bad"}', values: 90x20}
      - {series: 'downpour_ps_disk_limit_bytes{instance="bad"}', values: 100x20}
      - {series: 'downpour_ps_disk_used_bytes{instance="good"}', values: 50x20}
      - {series: 'downpour_ps_disk_limit_bytes{instance="good"}', values: 100x20}
      - {series: 'downpour_ps_disk_used_bytes{instance="none"}', values: 0x20}
      - {series: 'downpour_ps_disk_limit_bytes{instance="none"}', values: 0x20}
      - {series: 'downpour_ps_disk_errors_total{instance="bad"}', values: 0x15 1x4}
      - {series: 'downpour_ps_disk_errors_total{instance="good"}', values: 0x20}
      - {series: 'downpour_ps_disk_lookups_total{instance="bad"}', values: 0+100x20}
      - {series: 'downpour_ps_disk_misses_total{instance="bad"}', values: 0+60x20}
      - {series: 'downpour_ps_disk_lookups_total{instance="good"}', values: 0+100x20}
      - {series: 'downpour_ps_disk_misses_total{instance="good"}', values: 0+10x20}
      - {series: 'downpour_ps_disk_lookups_total{instance="none"}', values: 0x20}
      - {series: 'downpour_ps_disk_misses_total{instance="none"}', values: 0x20}
      - {series: 'downpour_ps_disk_fetch_seconds_bucket{instance="bad", le="0.1"}', values: 0x20}
      - {series: 'downpour_ps_disk_fetch_seconds_bucket{instance="bad", le="1"}', values: 0+10x20}
      - {series: 'downpour_ps_disk_fetch_seconds_bucket{instance="bad", le="+Inf"}', values: 0+10x20}
      - {series: 'downpour_ps_disk_fetch_seconds_bucket{instance="good", le="0.1"}', values: 0+10x20}
      - {series: 'downpour_ps_disk_fetch_seconds_bucket{instance="good", le="+Inf"}', values: 0+10x20}
    alert_rule_test:
      - eval_time: 20m
        alertname: DownpourDiskFilling
        exp_alerts:
          - exp_labels: {instance: bad, severity: warning}
            exp_annotations: {summary: The rows of server bad take more than 70% of its disk.}
      - eval_time: 20m
        alertname: DownpourDiskErrors
        exp_alerts:
          - exp_labels: {instance: bad, severity: warning}
            exp_annotations: {summary: Server bad could not read or write rows on its disk.}
      - eval_time: 20m
        alertname: DownpourDiskSlow
        exp_alerts:
          - exp_labels: {instance: bad, severity: warning}
            exp_annotations: {summary: Requests to server bad wait more than 250 ms for its disk.}
      - eval_time: 20m
        alertname: DownpourHitRateLow
        exp_alerts:
          - exp_labels: {instance: bad, severity: warning}
            exp_annotations: {summary: Server bad reads more than half of the requested rows from its disk.}
  # One stream stalls and loses quality after an hour, and the other goes on.
  - interval: 1m
    input_series:
      - {series: 'downpour_coordinator_stream_trained_timestamp_seconds{job="bad"}', values: 0+60x60 3600x20}
      - {series: 'downpour_coordinator_stream_trained_timestamp_seconds{job="good"}', values: 0+60x80}
      - {series: 'downpour_coordinator_stream_auc{job="bad"}', values: 0.8x60 0.7x20}
      - {series: 'downpour_coordinator_stream_auc{job="good"}', values: 0.8x60 0.79x20}
      - {series: 'downpour_coordinator_input_changes{job="bad"}', values: 0 1x59 2x20}
      - {series: 'downpour_coordinator_input_changes{job="good"}', values: 0 1x79}
      - {series: 'downpour_coordinator_stream_withheld{job="bad"}', values: 0x60 1x20}
      - {series: 'downpour_coordinator_stream_withheld{job="good"}', values: 0x80}
    alert_rule_test:
      - eval_time: 80m
        alertname: DownpourStreamLagging
        exp_alerts:
          - exp_labels: {job: bad, severity: warning}
            exp_annotations: {summary: A job is more than 10 minutes behind its stream.}
      - eval_time: 80m
        alertname: DownpourStreamQualityFalling
        exp_alerts:
          - exp_labels: {job: bad, severity: warning}
            exp_annotations: {summary: A job's AUC is more than 0.03 below its median of the last day.}
      - eval_time: 80m
        alertname: DownpourInputDrifted
        exp_alerts:
          - exp_labels: {job: bad, severity: warning}
            exp_annotations: {summary: An input or a label of a job's training data has changed.}
      - eval_time: 80m
        alertname: DownpourCheckpointsWithheld
        exp_alerts:
          - exp_labels: {job: bad, severity: critical}
            exp_annotations: {summary: "A job has breached its quality limit, so model servers get no new version."}
  # One doubt lasts, and the other ends after five hours.
  - interval: 1m
    input_series:
      - {series: 'downpour_coordinator_stream_doubted{job="bad"}', values: 1x400}
      - {series: 'downpour_coordinator_stream_doubted{job="good"}', values: 1x300 0x99}
    alert_rule_test:
      - eval_time: 390m
        alertname: DownpourQualityInDoubt
        exp_alerts:
          - exp_labels: {job: bad, severity: warning}
            exp_annotations: {summary: A job keeps missing its quality limit narrowly.}
