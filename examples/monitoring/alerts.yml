# Prometheus alerting rules: add this file to rule_files. The rules assume one cluster per job.
groups:
  - name: replikv
    rules:
      - alert: ReplikvNoLeader
        expr: max by (job) (replikv_has_leader) == 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.job }} has no leader: nothing can be written"
          description: Start the voters that are down, or repair the network between them. cluster.doctor() names them.

      - alert: ReplikvUnhealthy
        expr: replikv_healthy == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} has to be restarted"
          description: Its peer has ended, or its event loop does not answer. The log of the process has the reason.

      - alert: ReplikvNoSpareVoter
        expr: >-
          replikv_voters - replikv_unreachable_voters <= floor(replikv_voters / 2) + 1
          and replikv_voters >= 3 and replikv_is_leader == 1
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "if one more voter of {{ $labels.job }} fails, nothing can be written"
          description: Start the voters that are down, or remove those that will not return.

      - alert: ReplikvNotReady
        expr: replikv_ready == 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} cannot serve"
          description: It knows no leader, has not caught up, or waits to become a voter. cluster.doctor() has the reason.

      - alert: ReplikvProblem
        expr: replikv_problems > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} reports problems: {{ $value }}"
          description: cluster.doctor() says what is wrong, and what to do.

      - alert: ReplikvFailedCommands
        expr: increase(replikv_failed_proposals_total[5m]) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "callers on {{ $labels.instance }} get errors instead of results"
          description: Their commands had no result within Settings.request_timeout_s.

      - alert: ReplikvManyElections
        expr: max by (job) (increase(replikv_leader_changes_total[15m])) > 3
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }} changes its leader again and again"
          description: Event loops that are blocked, slow disks or a bad network cause this.

      - alert: ReplikvSlowCommits
        expr: histogram_quantile(0.99, sum by (job, instance, le) (rate(replikv_commit_latency_seconds_bucket[5m]))) > 0.5
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "one of 100 batches on {{ $labels.instance }} takes {{ $value | humanizeDuration }}"
          description: Look at the disks, at the network, and at the processor time of the leader.

      - alert: ReplikvSlowDisk
        expr: histogram_quantile(0.99, sum by (job, instance, le) (rate(replikv_log_sync_seconds_bucket[5m]))) > 0.1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "one of 100 syncs on {{ $labels.instance }} takes {{ $value | humanizeDuration }}"
          description: Give data_dir a faster disk, or one that other programs do not use.
