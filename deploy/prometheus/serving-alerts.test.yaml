# promtool test rules deploy/prometheus/serving-alerts.test.yaml
rule_files: [serving-alerts.yaml]
evaluation_interval: 1m

# Each alert has one series that must fire and one that must not.
tests:
  - interval: 1m
    input_series:
      - {series: 'downpour_serve_drifted{job="a", kind="feature", name="price"}', values: 1x20}
      - {series: 'downpour_serve_drifted{job="a", kind="feature", name="user"}', values: 0x14 1x5}
      - {series: 'downpour_serve_drifted{job="a", kind="score", name="click"}', values: 1x20}
      - {series: 'downpour_serve_drifted{job="b", kind="score", name="click"}', values: 0x20}
      - {series: 'downpour_serve_model_age_seconds{instance="stuck"}', values: 1200+60x20}
      - {series: 'downpour_serve_following{instance="stuck"}', values: 1x20}
      - {series: 'downpour_serve_model_age_seconds{instance="pinned"}', values: 1200+60x20}
      - {series: 'downpour_serve_following{instance="pinned"}', values: 0x20}
      - {series: 'downpour_serve_follow_errors_total{instance="stuck"}', values: 0x15 1x4}
      - {series: 'downpour_serve_follow_errors_total{instance="pinned"}', values: 1x20}
      - {series: 'downpour_serve_requests_total{job="a", status="200"}', values: 0+1000x20}
      - {series: 'downpour_serve_requests_total{job="a", status="429"}', values: 0+50x20}
      - {series: 'downpour_serve_requests_total{job="a", status="500"}', values: 0+1x20}
      - {series: 'downpour_serve_requests_total{job="b", status="200"}', values: 0+1000x20}
      - {series: 'downpour_serve_requests_total{job="b", status="429"}', values: 0+1x20}
      - {series: 'downpour_serve_requests_total{job="b", status="503"}', values: 0+50x20}
    alert_rule_test:
      - eval_time: 20m
        alertname: DownpourFeatureDrift
        exp_alerts:
          - exp_labels: {job: a, name: price, severity: warning}
            exp_annotations:
              summary: Feature price has drifted from the training data.
      - eval_time: 20m
        alertname: DownpourScoreDrift
        exp_alerts:
          - exp_labels: {job: a, name: click, severity: warning}
            exp_annotations:
              summary: The scores of click have drifted from those of the training data.
      - eval_time: 20m
        alertname: DownpourModelStale
        exp_alerts:
          - exp_labels: {instance: stuck, severity: warning}
            exp_annotations:
              summary: The model on stuck is more than 30 minutes old.
      - eval_time: 20m
        alertname: DownpourCheckpointRefused
        exp_alerts:
          - exp_labels: {instance: stuck, severity: warning}
            exp_annotations:
              summary: Server stuck refused a checkpoint or cannot read its location.
      - eval_time: 20m
        alertname: DownpourServerOverloaded
        exp_alerts:
          - exp_labels: {job: a, severity: critical}
            exp_annotations:
              summary: More than 1% of the requests find the queue full.
      - eval_time: 20m
        alertname: DownpourServerErrors
        exp_alerts:
          - exp_labels: {job: b, severity: critical}
            exp_annotations:
              summary: More than 1% of the requests fail in the server.
  - interval: 1m
    input_series:
      - {series: 'downpour_serve_slice_copies{job="lost", instance="a"}', values: 2x37 0x2}
      - {series: 'downpour_serve_slice_copies_wanted{job="lost", instance="a"}', values: 2x40}
      - {series: 'downpour_serve_model_info{job="lost", instance="a", version="1"}', values: 1x40}
      - {series: 'downpour_serve_slice_copies{job="short", instance="a"}', values: 1x40}
      - {series: 'downpour_serve_slice_copies_wanted{job="short", instance="a"}', values: 2x40}
      - {series: 'downpour_serve_model_info{job="short", instance="a", version="1"}', values: 1x40}
      - {series: 'downpour_serve_slice_copies{job="loading", instance="a"}', values: _x30 0x9}
      - {series: 'downpour_serve_slice_copies_wanted{job="loading", instance="a"}', values: 2x40}
      - {series: 'downpour_serve_slice_copies{job="whole", instance="a"}', values: 2x40}
      - {series: 'downpour_serve_slice_copies_wanted{job="whole", instance="a"}', values: 2x40}
      - {series: 'downpour_serve_model_info{job="whole", instance="a", version="1"}', values: 1x40}
      - {series: 'downpour_serve_slice_copies{job="alone", instance="a"}', values: 0x40}
      - {series: 'downpour_serve_slice_copies_wanted{job="alone", instance="a"}', values: 0x40}
      - {series: 'downpour_serve_model_info{job="alone", instance="a", version="1"}', values: 1x40}
      - {series: 'downpour_serve_peer_retries_total{job="short"}', values: 0+10x40}
      - {series: 'downpour_serve_fetch_seconds_count{job="short"}', values: 0+100x40}
      - {series: 'downpour_serve_peer_retries_total{job="whole"}', values: 0+1x40}
      - {series: 'downpour_serve_fetch_seconds_count{job="whole"}', values: 0+100x40}
    alert_rule_test:
      - eval_time: 40m
        alertname: DownpourSliceUnavailable
        exp_alerts:
          - exp_labels: {job: lost, severity: critical}
            exp_annotations:
              summary: A server of the group reaches no copy of a slice, and answers with status 503.
      - eval_time: 40m
        alertname: DownpourSliceUnderReplicated
        exp_alerts:
          - exp_labels: {job: short, severity: warning}
            exp_annotations:
              summary: A slice of the group has fewer copies than it should.
      - eval_time: 40m
        alertname: DownpourPeersSlow
        exp_alerts:
          - exp_labels: {job: short, severity: warning}
            exp_annotations:
              summary: More than 5% of the fetches have to ask a second copy.
