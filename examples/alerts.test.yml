# promtool test rules examples/alerts.test.yml

rule_files:
  - alerts.yml

evaluation_interval: 15s

tests:
  - name: a healthy cluster is quiet
    interval: 15s
    input_series:
      - series: 'biha_problem{instance="db1", cluster="shop", code="no_redundancy", severity="notice", local="true"}'
        values: "1x40"
      - series: 'up{job="biha", instance="db1", cluster="shop"}'
        values: "1x20"
      - series: 'biha_primary{instance="db1", cluster="shop"}'
        values: "1x20"
    alert_rule_test:
      - eval_time: 5m
        alertname: BihaNoLeader
      - eval_time: 5m
        alertname: BihaQuorumAtRisk

  - name: no node accepts writes
    interval: 15s
    input_series:
      - series: 'biha_primary{instance="db1", cluster="shop"}'
        values: "1 0x10"
      - series: 'biha_primary{instance="db2", cluster="shop"}'
        values: "0x10"
    alert_rule_test:
      - eval_time: 30s
        alertname: BihaNoLeader
      - eval_time: 1m
        alertname: BihaNoLeader
        exp_alerts:
          - exp_labels: { severity: critical, cluster: shop }
            exp_annotations:
              summary: No node accepts writes in cluster shop.
              description: >-
                No reachable node accepts writes. Run "bihactl status" on any member, and see docs/recover/troubleshooting.md.

  - name: somebody forgot to end service mode
    interval: 1m
    input_series:
      - series: 'biha_problem{instance="db1", cluster="shop", code="service_mode", severity="warning", local="true"}'
        values: "1x300"
      - series: 'biha_problem{instance="db2", cluster="shop", code="service_mode", severity="warning", local="true"}'
        values: "1x300"
    alert_rule_test:
      - eval_time: 3h
        alertname: BihaServiceMode
      - eval_time: 4h
        alertname: BihaServiceMode
        exp_alerts:
          - exp_labels: { severity: warning, cluster: shop }
            exp_annotations:
              summary: If the leader of cluster shop fails, there is no automatic failover.
              description: >-
                Service mode has been on for four hours. "bihactl service-mode off" ends it.

  - name: no node answers
    interval: 15s
    input_series:
      - series: 'up{job="biha", instance="db1", cluster="shop"}'
        values: "0x10"
    alert_rule_test:
      - eval_time: 1m
        alertname: BihaNoLeader
        exp_alerts:
          - exp_labels: { severity: critical, cluster: shop }
            exp_annotations:
              summary: No node accepts writes in cluster shop.
              description: >-
                No reachable node accepts writes. Run "bihactl status" on any member, and see docs/recover/troubleshooting.md.

  - name: one voter is missing, a slot is nearly full, a follower is behind, a rewind failed, a certificate expires soon
    interval: 15s
    input_series:
      - series: 'biha_problem{instance="db1", cluster="shop", code="no_redundancy", severity="error", local="true"}'
        values: "1x40"
      - series: 'biha_problem{instance="db2", cluster="shop", code="no_redundancy", severity="error", local="false"}'
        values: "1x40"
      - series: 'biha_problem{instance="db1", cluster="shop", code="slot_near_limit", severity="warning", subject="biha_node_3", local="true"}'
        values: "1x40"
      - series: 'biha_problem{instance="db3", cluster="shop", code="slot_not_ready", severity="notice", subject="barman", local="true"}'
        values: "1x120"
      - series: 'biha_problem{instance="db2", cluster="shop", code="replay_lag", severity="warning", local="true"}'
        values: "1x40"
      - series: 'biha_problem{instance="db3", cluster="shop", code="node_error", severity="error", local="true"}'
        values: "1x40"
      - series: 'biha_problem{instance="db2", cluster="shop", code="certificate_expiring", severity="warning", local="true"}'
        values: "1x40"
      - series: 'biha_primary{instance="db1", cluster="shop"}'
        values: "1x40"
      - series: 'biha_node_error{instance="db3", cluster="shop", type="REWIND_FAILED"}'
        values: "1x40"
      - series: 'biha_certificate_expiry_timestamp_seconds{instance="db2", cluster="shop"}'
        values: "864600x40"
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 10m
        exp_samples:
          - { labels: '{alertname="BihaQuorumAtRisk"}', value: 1 }
          - { labels: '{alertname="BihaSlotNearBudget"}', value: 1 }
          - { labels: '{alertname="BihaReplicaBehind"}', value: 1 }
          - { labels: '{alertname="BihaNodeError"}', value: 1 }
          - { labels: '{alertname="BihaCertificateEnds"}', value: 1 }
      - expr: count by (instance) (ALERTS{alertname="BihaSlotNotReady", alertstate="firing"})
        eval_time: 16m
        exp_samples:
          - { labels: '{instance="db3"}', value: 1 }
    alert_rule_test:
      - eval_time: 10m
        alertname: BihaCertificateEnds
        exp_alerts:
          - exp_labels: { severity: warning, cluster: shop, instance: db2 }
            exp_annotations:
              summary: The certificate of db2 expires in 10d 0h 0m 0s.
              description: >-
                The other nodes will then reject this node. Replace the files that biha.ssl_certificate and
                biha.ssl_private_key name.

  - name: an archive that takes nothing
    interval: 1m
    input_series:
      - series: 'biha_problem{instance="db1", cluster="shop", code="archive_behind", severity="warning", local="true"}'
        values: "1x40"
      - series: 'biha_archive_behind_bytes{instance="db1", cluster="shop"}'
        values: "16777216x30"
      - series: 'biha_archive_behind_bytes{instance="db2", cluster="works"}'
        values: "16777216x30"
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 15m
        exp_samples:
          - { labels: '{alertname="BihaArchiveBehind", instance="db1"}', value: 1 }

  - name: a slot whose consumer is away runs out, and one that keeps up does not
    interval: 1m
    input_series:
      - series: 'biha_slot_budget_bytes{instance="db1", cluster="shop"}'
        values: "3000x30"
      - series: 'biha_slot_retained_bytes{instance="db1", cluster="shop", slot="barman"}'
        values: "0+60x30"
      - series: 'biha_slot_left_seconds{instance="db1", cluster="shop", slot="barman"}'
        values: "3000-60x30"
      - series: 'biha_slot_retained_bytes{instance="db1", cluster="shop", slot="biha_node_2"}'
        values: "5x30"
      - series: 'biha_slot_left_seconds{instance="db1", cluster="shop", slot="biha_node_2"}'
        values: "2995x30"
    promql_expr_test:
      - expr: count by (slot) (ALERTS{alertname="BihaSlotRunsOut", alertstate="firing"})
        eval_time: 15m
        exp_samples:
          - { labels: '{slot="barman"}', value: 1 }

  - name: a difference counts until a newer comparison, and a repair may be pending for a while
    interval: 1m
    input_series:
      - series: 'biha_problem{instance="db1", cluster="shop", code="data_differs", severity="error", local="true"}'
        values: "1x9 stale"
      - series: 'biha_problem{instance="db2", cluster="shop", code="repair_unverified", severity="warning", local="true"}'
        values: "1x40"
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 5m
        exp_samples:
          - { labels: '{alertname="BihaDataDiffers"}', value: 1 }
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples:
          - { labels: '{alertname="BihaRepairNotVerified"}', value: 1 }

  - name: a problem that several nodes list raises one alert, and a node that is cut off does not speak for the cluster
    interval: 15s
    input_series:
      - series: 'biha_problem{instance="db1", cluster="shop", code="commits_waiting", severity="critical", local="true"}'
        values: "1x40"
      - series: 'biha_problem{instance="db2", cluster="shop", code="commits_waiting", severity="critical", local="false"}'
        values: "1x40"
      - series: 'biha_problem{instance="db1", cluster="shop", code="read_only", severity="critical", local="true"}'
        values: "1x40"
      - series: 'biha_problem{instance="db2", cluster="shop", code="read_only", severity="critical", local="false"}'
        values: "1x40"
      - series: 'biha_problem{instance="db1", cluster="shop", code="lost_commits", severity="warning", local="true"}'
        values: "1x40"
      - series: 'biha_problem{instance="db2", cluster="shop", code="lost_commits", severity="warning", local="false"}'
        values: "1x40"
      - series: 'biha_problem{instance="db1", cluster="shop", code="slow_failover", severity="warning", local="true"}'
        values: "1x40"
      - series: 'biha_problem{instance="db1", cluster="shop", code="of_a_later_release", severity="error", local="true"}'
        values: "1x40"
      - series: 'biha_problem{instance="db2", cluster="shop", code="of_a_later_release", severity="error", local="false"}'
        values: "1x40"
      - series: 'biha_problem{instance="db3", cluster="shop", code="no_leader", severity="critical", local="true"}'
        values: "1x40"
      - series: 'biha_problems{instance="db1", cluster="shop", severity="critical"}'
        values: "2x40"
      - series: 'biha_problems{instance="db3", cluster="shop", severity="critical"}'
        values: "1x40"
    promql_expr_test:
      - expr: count by (alertname, severity) (ALERTS{alertstate="firing"})
        eval_time: 3m
        exp_samples:
          - { labels: '{alertname="BihaCommitsWait", severity="critical"}', value: 1 }
          - { labels: '{alertname="BihaCriticalProblem", severity="critical"}', value: 1 }
          - { labels: '{alertname="BihaLostCommits", severity="warning"}', value: 1 }
          - { labels: '{alertname="BihaProblem", severity="warning"}', value: 1 }
          - { labels: '{alertname="BihaSlowFailover", severity="warning"}', value: 1 }
