# Alerts for coordinators and parameter servers. Add this file to `rule_files` in the configuration
# of Prometheus. docs/operations/alerts.md has a runbook for each alert, under its name.
#
# The label `namespace` tells clusters apart. Outside Kubernetes, set it on the scrape targets if
# Prometheus monitors several clusters. Rules about the cluster state read it from the leader,
# because a follower that is cut off reports an old state.
groups:
  - name: downpour-cluster
    rules:
      - alert: DownpourShardsLost
        expr: >
          max by (namespace) (
            downpour_coordinator_shards_lost and downpour_coordinator_raft_is_leader == 1) > 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: '{{ $value }} shards have no live replica.'
      - alert: DownpourNoLeader
        expr: max by (namespace) (downpour_coordinator_raft_is_leader) == 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: The coordinators have no leader.
      - alert: DownpourCoordinatorsMissing
        expr: >
          group by (namespace) (last_over_time(downpour_coordinator_raft_is_leader[1h]))
          unless group by (namespace) (downpour_coordinator_raft_is_leader)
          or absent(downpour_coordinator_raft_is_leader)
          unless on () last_over_time(downpour_coordinator_raft_is_leader[1h])
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: Prometheus cannot scrape any coordinator.
      - alert: DownpourCoordinatorDown
        expr: up == 0 and last_over_time(downpour_coordinator_raft_term[1d])
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: Coordinator {{ $labels.instance }} is down.
      - alert: DownpourFrequentElections
        expr: max by (namespace) (changes(downpour_coordinator_raft_term[15m])) > 5
        labels:
          severity: warning
        annotations:
          summary: The coordinators held more than 5 elections in 15 minutes.
      - alert: DownpourCoordinatorDiskSlow
        expr: histogram_quantile(0.99, rate(downpour_coordinator_raft_persist_seconds_bucket[5m])) > 0.25
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: Log writes on coordinator {{ $labels.instance }} take more than 250 ms.
      - alert: DownpourServerDead
        expr: >
          max by (namespace) (
            downpour_coordinator_servers_dead and downpour_coordinator_raft_is_leader == 1) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: '{{ $value }} parameter servers are dead.'
      - alert: DownpourServerSlow
        expr: >
          max by (namespace, server) (
            downpour_coordinator_server_slow and ignoring (server) downpour_coordinator_raft_is_leader == 1) > 0
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: Parameter server {{ $labels.server }} is much slower than its peers, or loses packets.
      - alert: DownpourUnderReplicated
        expr: >
          max by (namespace) (
            downpour_coordinator_shards_under_replicated and downpour_coordinator_raft_is_leader == 1) > 0
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: '{{ $value }} shards have too few replicas.'
      # Prometheus renames Downpour's label `job` to `exported_job`, unless `honor_labels` is set.
      - alert: DownpourCheckpointFailed
        expr: >
          max by (namespace, job, exported_job) (downpour_coordinator_checkpoint_failed_timestamp_seconds)
          unless
          max by (namespace, job, exported_job) (downpour_coordinator_checkpoint_last_success_timestamp_seconds)
          >= max by (namespace, job, exported_job) (downpour_coordinator_checkpoint_failed_timestamp_seconds)
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: The last checkpoint of job {{ or $labels.exported_job $labels.job }} failed.
      # Set the limit to three times the interval between checkpoints. Idle clusters are exempt.
      - alert: DownpourCheckpointTooOld
        expr: >
          time()
          - max by (namespace, job, exported_job) (downpour_coordinator_checkpoint_last_success_timestamp_seconds)
          > 1800 and on (namespace) downpour_coordinator_sessions > 0
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: Job {{ or $labels.exported_job $labels.job }} has had no checkpoint for more than 30 minutes.
      - alert: DownpourKeysRejected
        expr: increase(downpour_ps_rejected_keys_total[10m]) > 0
        labels:
          severity: warning
        annotations:
          summary: Server {{ $labels.instance }} is out of memory and rejects new keys.
      # A disk is full once its current rows take 75%. Old versions of rows take the rest.
      - alert: DownpourDiskFilling
        expr: downpour_ps_disk_used_bytes / (downpour_ps_disk_limit_bytes > 0) > 0.7
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: The rows of server {{ $labels.instance }} take more than 70% of its disk.
      - alert: DownpourDiskErrors
        expr: increase(downpour_ps_disk_errors_total[1h]) > 0
        labels:
          severity: warning
        annotations:
          summary: Server {{ $labels.instance }} could not read or write rows on its disk.
      - alert: DownpourDiskSlow
        expr: histogram_quantile(0.99, rate(downpour_ps_disk_fetch_seconds_bucket[5m])) > 0.25
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: Requests to server {{ $labels.instance }} wait more than 250 ms for its disk.
      - alert: DownpourHitRateLow
        expr: rate(downpour_ps_disk_misses_total[5m]) / rate(downpour_ps_disk_lookups_total[5m]) > 0.5
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: Server {{ $labels.instance }} reads more than half of the requested rows from its disk.
      - alert: DownpourNonFiniteUpdates
        expr: increase(downpour_ps_not_stored_elements_total[10m]) > 0
        labels:
          severity: warning
        annotations:
          summary: Server {{ $labels.instance }} skipped updates whose result is not finite.
      - alert: DownpourReplicaDiverged
        expr: increase(downpour_ps_diverged_replicas_total[1h]) > 0
        labels:
          severity: warning
        annotations:
          summary: A replica differed from its primary on server {{ $labels.instance }}.
      - alert: DownpourPushesSlow
        expr: histogram_quantile(0.99, rate(downpour_ps_push_seconds_bucket[5m])) > 1
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: Pushes to server {{ $labels.instance }} take more than 1 second.
  - name: downpour-streams
    rules:
      - alert: DownpourStreamLagging
        expr: >
          time() - max by (namespace, job, exported_job) (downpour_coordinator_stream_trained_timestamp_seconds) > 600
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: A job is more than 10 minutes behind its stream.
      - alert: DownpourStreamQualityFalling
        expr: >
          min by (namespace, job, exported_job) (downpour_coordinator_stream_auc)
          < max by (namespace, job, exported_job) (quantile_over_time(0.5, downpour_coordinator_stream_auc[1d])) - 0.03
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: A job's AUC is more than 0.03 below its median of the last day.
      # Fires for an hour after a rise, because some inputs, such as a date, never recover.
      - alert: DownpourInputDrifted
        expr: >
          max by (namespace, job, exported_job)
          (downpour_coordinator_input_changes - min_over_time(downpour_coordinator_input_changes[1h])) > 0
        labels:
          severity: warning
        annotations:
          summary: An input or a label of a job's training data has changed.
      - alert: DownpourCheckpointsWithheld
        expr: max by (namespace, job, exported_job) (downpour_coordinator_stream_withheld) > 0
        labels:
          severity: critical
        annotations:
          summary: A job has breached its quality limit, so model servers get no new version.
      # Good windows end a doubt, so only a lasting one needs an operator.
      - alert: DownpourQualityInDoubt
        expr: max by (namespace, job, exported_job) (downpour_coordinator_stream_doubted) > 0
        for: 6h
        labels:
          severity: warning
        annotations:
          summary: A job keeps missing its quality limit narrowly.
