# Prometheus alerting rules: add this file to rule_files. The rules assume one cluster per Prometheus job.
groups:
  - name: replikv
    rules:
      - alert: ReplikvNoLeader
        expr: max by (job) (replikv_has_leader) == 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.job }} has no leader and cannot accept writes"
          description: Start the voters that are down, or repair the network between them. cluster.doctor() names them.

      - alert: ReplikvUnhealthy
        expr: replikv_healthy == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} needs to be restarted"
          description: Its peer has stopped, or its event loop is unresponsive. Check the process's log for the cause.

      - alert: ReplikvNoSpareVoter
        expr: >-
          replikv_voters - replikv_unreachable_voters <= floor(replikv_voters / 2) + 1
          and replikv_voters >= 3 and replikv_is_leader == 1
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.job }} will lose its quorum if one more voter fails"
          description: Start the voters that are down, or remove those that will not return.

      # The example manifests use the Kubernetes node as the zone. Delete this rule if you have fewer than three zones.
      - alert: ReplikvVotersShareZone
        expr: >-
          max by (job, voter_zone) (replikv_zone_voters / ignoring (voter_zone) group_left () (replikv_voters >= 3))
          >= 0.5
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }} will lose its quorum if {{ $labels.voter_zone }} fails"
          description: At least half of the voters run there. Move one of them to another zone or node.

      - alert: ReplikvNotReady
        expr: replikv_ready == 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is not ready to serve"
          description: It has no leader, has not caught up, or is waiting to become a voter. See cluster.doctor().

      - alert: ReplikvProblem
        expr: replikv_problems > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} reports problems: {{ $value }}"
          description: cluster.doctor() explains what is wrong and how to fix it.

      - alert: ReplikvFailedCommands
        expr: sum by (job, instance) (increase(replikv_failed_proposals_total[5m])) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "commands are failing on {{ $labels.instance }}"
          description: Commands did not complete within Settings.request_timeout_s.

      # A graceful restart transfers leadership, which is not a failover. Only the winner counts an election, hence
      # sum(). increase() extrapolates, and would turn 3 into slightly more without round().
      - alert: ReplikvManyElections
        expr: round(sum by (job) (increase(replikv_failovers_total[15m]))) > 3
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }} is changing leaders frequently"
          description: Likely causes are crashes, blocked event loops, slow disks or an unreliable network.

      - alert: ReplikvSlowCommits
        expr: histogram_quantile(0.99, sum by (job, instance, le) (rate(replikv_commit_latency_seconds_bucket[5m]))) > 0.5
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "p99 commit latency on {{ $labels.instance }} is {{ $value | humanizeDuration }}"
          description: Check the disks, the network and the leader's CPU usage.

      - alert: ReplikvSlowDisk
        expr: histogram_quantile(0.99, sum by (job, instance, le) (rate(replikv_log_sync_seconds_bucket[5m]))) > 0.1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "p99 fsync latency on {{ $labels.instance }} is {{ $value | humanizeDuration }}"
          description: Move data_dir to a faster disk, or to one that is not shared with other programs.

      # Every host reports the same values for a scheduled job, so max() turns them into one alert per job.
      - alert: ReplikvJobFailing
        expr: max by (job, job_name) (replikv_job_problem{problem=~"failed|timed out|aborted"}) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "the last run of {{ $labels.job_name }} in {{ $labels.job }} did not succeed"
          description: It failed, timed out or was aborted. Run "replikv jobs" to see the error.

      - alert: ReplikvJobBehindSchedule
        expr: max by (job, job_name) (replikv_job_problem{problem=~"overdue|running long|clock skew|invalid schedule"}) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job_name }} in {{ $labels.job }} is not running on schedule"
          description: No process is running it, a run is stuck, or a host's clock is wrong. See cluster.doctor().

      - alert: ReplikvJobNameConflict
        expr: max by (job, job_name) (replikv_job_problem{problem="name conflict"}) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "different functions in {{ $labels.job }} share the job name {{ $labels.job_name }}"
          description: Only one of them runs. Give each job its own name.
