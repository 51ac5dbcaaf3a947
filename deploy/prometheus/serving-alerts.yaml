# Alerts for downpour-serve. Add this file to `rule_files` in the configuration of Prometheus.
groups:
  - name: downpour-serve
    rules:
      - alert: DownpourFeatureDrift
        expr: max by (job, name) (downpour_serve_drifted{kind="feature"}) == 1
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: Feature {{ $labels.name }} has drifted from the training data.
      - alert: DownpourScoreDrift
        expr: max by (job, name) (downpour_serve_drifted{kind="score"}) == 1
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: The scores of {{ $labels.name }} have drifted from those of the training data.
      # Set the limit to three times the interval between checkpoints. Pinned servers are exempt.
      - alert: DownpourModelStale
        expr: downpour_serve_model_age_seconds > 1800 and downpour_serve_following == 1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: The model on {{ $labels.instance }} is more than 30 minutes old.
      - alert: DownpourCheckpointRefused
        expr: increase(downpour_serve_follow_errors_total[10m]) > 0
        labels:
          severity: warning
        annotations:
          summary: Server {{ $labels.instance }} refused a checkpoint or cannot read its location.
      - alert: DownpourServerOverloaded
        expr: >
          sum by (job) (rate(downpour_serve_requests_total{status="429"}[5m]))
          / sum by (job) (rate(downpour_serve_requests_total[5m])) > 0.01
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: More than 1% of the requests find the queue full.
      - alert: DownpourServerErrors
        expr: >
          sum by (job) (rate(downpour_serve_requests_total{status=~"5.."}[5m]))
          / sum by (job) (rate(downpour_serve_requests_total[5m])) > 0.01
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: More than 1% of the requests fail in the server.
      # The rest is for groups; see docs/operations/serving-groups.md#alerts. A server that has no
      # version yet is exempt from this alert, because a new group takes a while to load.
      - alert: DownpourSliceUnavailable
        expr: >
          min by (job) (downpour_serve_slice_copies
          and downpour_serve_slice_copies_wanted > 0
          and on (job, instance) downpour_serve_model_info) == 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: A server of the group reaches no copy of a slice, and answers with status 503.
      # A rolling restart lacks a copy nearly all the time, so `for` must be longer than one.
      - alert: DownpourSliceUnderReplicated
        expr: max by (job) (downpour_serve_slice_copies_wanted - downpour_serve_slice_copies) > 0
        for: 30m
        labels:
          severity: warning
        annotations:
          summary: A slice of the group has fewer copies than it should.
      - alert: DownpourPeersSlow
        expr: >
          sum by (job) (rate(downpour_serve_peer_retries_total[5m]))
          / sum by (job) (rate(downpour_serve_fetch_seconds_count[5m])) > 0.05
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: More than 5% of the fetches have to ask a second copy.
