# Alerts display the verdict of docs/reference/health.md: 0 healthy, 1 pending, 2 unknown, 3 warning, 4 critical.
# docs/how-to/alerts.md says what to do, and how to set the addresses in the links.
# Each group of nodes needs its own `job`. Other labels of targets, such as a site or a pod, may differ between nodes.
groups:
  - name: primacy-verdict
    rules:
      # The leader's verdict counts, so that a node that is cut off raises no alert about clusters.
      - record: primacy:cluster_verdict
        expr: >-
          max by (job, cluster, cluster_id) (primacy_recovery_cluster_verdict and on (job, instance) primacy_recovery_leader == 1)
          or max by (job, cluster, cluster_id) (primacy_recovery_cluster_verdict)
      - record: primacy:group_verdict
        expr: >-
          max by (job) (primacy_recovery_group_verdict and on (job, instance) primacy_recovery_leader == 1)
          or max by (job) (primacy_recovery_group_verdict)
      - alert: PrimacyClusterCritical
        expr: primacy:cluster_verdict == 4
        for: 15s
        labels: {severity: critical}
        annotations:
          summary: "Writes to cluster {{ $labels.cluster }} are refused or lost, or may be."
          description: &cluster_conditions >-
            {{ range printf "max by (condition, reason) (primacy_recovery_cluster_condition{cluster_id=%q}) > 1" $labels.cluster_id
            | query | sortByLabel "condition" }}{{ .Labels.condition }}: {{ .Labels.reason }}. {{ end }}
          console_url: &cluster_page '{{ or $externalLabels.primacy_console "http://127.0.0.1:14056" }}/#/cluster/{{ $labels.cluster_id }}'
          runbook_url: '{{ or $externalLabels.primacy_docs (print $externalURL "/user") }}/how-to/alerts.md#primacyclustercritical'
      - alert: PrimacyClusterUnhealthy
        expr: >-
          (primacy:cluster_verdict > 1 < 4) unless
          count by (job, cluster, cluster_id) (primacy_recovery_cluster_explained)
          == count by (job, cluster, cluster_id) (primacy_recovery_cluster_verdict > 1)
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "Cluster {{ $labels.cluster }} is not healthy."
          description: *cluster_conditions
          console_url: *cluster_page
          runbook_url: '{{ or $externalLabels.primacy_docs (print $externalURL "/user") }}/how-to/alerts.md#primacyclusterunhealthy'
      # It also fires during a drain, which the verdict accepts.
      - alert: PrimacyClusterDegraded
        expr: >-
          max by (job, cluster, cluster_id) (primacy_recovery_degraded_seconds and on (job, instance) primacy_recovery_leader == 1) > 900
        labels: {severity: warning}
        annotations:
          summary: "Writes to cluster {{ $labels.cluster }} have had only one copy for {{ $value | humanizeDuration }}."
          console_url: *cluster_page
          runbook_url: '{{ or $externalLabels.primacy_docs (print $externalURL "/user") }}/how-to/alerts.md#primacyclusterdegraded'
      - alert: PrimacyGroupCritical
        expr: primacy:group_verdict == 4
        for: 10s
        labels: {severity: critical}
        annotations:
          summary: "A critical problem concerns all clusters."
          description: &group_conditions >-
            {{ range query "max by (condition, reason) (primacy_recovery_group_condition) > 1"
            | sortByLabel "condition" }}{{ .Labels.condition }}: {{ .Labels.reason }}. {{ end }}
          runbook_url: '{{ or $externalLabels.primacy_docs (print $externalURL "/user") }}/how-to/alerts.md#primacygroupcritical'
      - alert: PrimacyGroupUnhealthy
        expr: primacy:group_verdict > 1 < 4
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "The group of primacy's nodes is not healthy."
          description: *group_conditions
          runbook_url: '{{ or $externalLabels.primacy_docs (print $externalURL "/user") }}/how-to/alerts.md#primacygroupunhealthy'
      - alert: PrimacyNoVerdict
        expr: absent(primacy_recovery_group_verdict)
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "No node of primacy reports a verdict."
          runbook_url: '{{ or $externalLabels.primacy_docs (print $externalURL "/user") }}/how-to/alerts.md#primacynoverdict'
  - name: primacy-trends
    rules:
      - alert: PrimacyLeaderChanges
        expr: max(increase(primacy_consensus_leader_changes_total[10m])) > 3
        labels: {severity: info}
        annotations:
          summary: "The leader changes often."
          runbook_url: '{{ or $externalLabels.primacy_docs (print $externalURL "/user") }}/how-to/alerts.md#primacyleaderchanges'
      - alert: PrimacySlowDisk
        expr: histogram_quantile(0.99, sum by (instance, le) (rate(primacy_consensus_persist_seconds_bucket[5m]))) > 0.1
        for: 5m
        labels: {severity: info}
        annotations:
          summary: "The store of {{ $labels.instance }} needs more than 100 ms for one write in a hundred."
          runbook_url: '{{ or $externalLabels.primacy_docs (print $externalURL "/user") }}/how-to/alerts.md#primacyslowdisk'
      - alert: PrimacyEvenVoters
        expr: max(primacy_consensus_voters) % 2 == 0
        for: 1h
        labels: {severity: info}
        annotations:
          summary: "The group has an even number of voters."
          runbook_url: '{{ or $externalLabels.primacy_docs (print $externalURL "/user") }}/how-to/alerts.md#primacyevenvoters'
