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
