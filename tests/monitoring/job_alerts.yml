# Unit tests for the job alerts. Run them with: promtool test rules tests/monitoring/job_alerts.yml
rule_files: [../../examples/monitoring/alerts.yml]
tests:
  - name: a failing job raises one alert, even if its problem changes, until it succeeds
    interval: 1m
    input_series:
      - {series: 'replikv_job_problem{job="shop",instance="a",job_name="report",problem="failed"}', values: 1 1 1 stale}
      - {series: 'replikv_job_problem{job="shop",instance="a",job_name="report",problem="timed out"}', values: _ _ _ 1 1 1 1 stale}
      - {series: 'replikv_job_problem{job="shop",instance="b",job_name="report",problem="timed out"}', values: _ _ _ 1 1 1 1 stale}
      - {series: 'replikv_job_problem{job="shop",instance="a",job_name="retried",problem="aborted"}', values: 1 1 stale}
    alert_rule_test:
      - {eval_time: 4m, alertname: ReplikvJobFailing, exp_alerts: []}
      - eval_time: 5m
        alertname: ReplikvJobFailing
        exp_alerts:
          - exp_labels: {job: shop, job_name: report, severity: warning}
            exp_annotations:
              summary: the last run of report in shop did not succeed
              description: It failed, timed out or was aborted. Run "replikv jobs" to see the error.
      - {eval_time: 5m, alertname: ReplikvJobBehindSchedule, exp_alerts: []}
      - {eval_time: 7m, alertname: ReplikvJobFailing, exp_alerts: []}

  - name: an overdue job raises one alert
    interval: 1m
    input_series:
      - {series: 'replikv_job_problem{job="shop",instance="a",job_name="report",problem="overdue"}', values: 1x10}
      - {series: 'replikv_job_problem{job="shop",instance="b",job_name="report",problem="overdue"}', values: 1x10}
    alert_rule_test:
      - eval_time: 5m
        alertname: ReplikvJobBehindSchedule
        exp_alerts:
          - exp_labels: {job: shop, job_name: report, severity: warning}
            exp_annotations:
              summary: report in shop is not running on schedule
              description: No process is running it, a run is stuck, or a host's clock is wrong. See cluster.doctor().
      - {eval_time: 5m, alertname: ReplikvJobFailing, exp_alerts: []}

  - name: a name conflict raises an alert only if it outlasts a deploy
    interval: 1m
    input_series:
      - {series: 'replikv_job_problem{job="shop",instance="a",job_name="report",problem="name conflict"}', values: 1x20}
      - {series: 'replikv_job_problem{job="shop",instance="b",job_name="report",problem="name conflict"}', values: 1x20}
    alert_rule_test:
      - {eval_time: 14m, alertname: ReplikvJobNameConflict, exp_alerts: []}
      - eval_time: 15m
        alertname: ReplikvJobNameConflict
        exp_alerts:
          - exp_labels: {job: shop, job_name: report, severity: warning}
            exp_annotations:
              summary: different functions in shop share the job name report
              description: Only one of them runs. Give each job its own name.
