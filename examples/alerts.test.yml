# promtool test rules examples/alerts.test.yml

rule_files:
  - alerts.yml

evaluation_interval: 15s

tests:
  - name: a healthy cluster is quiet
    interval: 15s
    input_series:
      - series: 'up{job="biha", instance="db1", cluster="shop"}'
        values: "1x20"
      - series: 'biha_primary{instance="db1", cluster="shop"}'
        values: "1x20"
      - series: 'biha_voters{instance="db1", cluster="shop"}'
        values: "3x20"
      - series: 'biha_voters_online{instance="db1", cluster="shop"}'
        values: "3x20"
      - series: 'biha_quorum{instance="db1", cluster="shop"}'
        values: "2x20"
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
                No reachable node accepts writes. Run "bihactl status" on any member, and see docs/troubleshooting.md.

  - name: somebody forgot to end service mode
    interval: 1m
    input_series:
      - series: 'biha_service_mode{instance="db1", cluster="shop"}'
        values: "1x300"
      - series: 'biha_service_mode{instance="db2", cluster="shop"}'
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
                No reachable node accepts writes. Run "bihactl status" on any member, and see docs/troubleshooting.md.

  - name: one voter is missing, a slot is nearly full, a follower is behind, a rewind failed, a certificate expires soon
    interval: 15s
    input_series:
      - series: 'biha_primary{instance="db1", cluster="shop"}'
        values: "1x40"
      - series: 'biha_voters{instance="db1", cluster="shop"}'
        values: "3x40"
      - series: 'biha_voters_online{instance="db1", cluster="shop"}'
        values: "2x40"
      - series: 'biha_quorum{instance="db1", cluster="shop"}'
        values: "2x40"
      - series: 'biha_slot_retained_bytes{instance="db1", cluster="shop", slot="biha_node_3"}'
        values: "90x40"
      - series: 'biha_slot_retained_bytes{instance="db1", cluster="shop", slot="biha_node_2"}'
        values: "10x40"
      - series: 'biha_slot_budget_bytes{instance="db1", cluster="shop"}'
        values: "100x40"
      - series: 'biha_kept_slot_ready{instance="db2", cluster="shop", slot="barman", member="2"}'
        values: "1x40"
      - series: 'biha_kept_slot_ready{instance="db3", cluster="shop", slot="barman", member="3"}'
        values: "0x120"
      - series: 'biha_replay_lag_bytes{instance="db2", cluster="shop"}'
        values: "300000000x40"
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
      - series: 'biha_archive_behind_bytes{instance="db1", cluster="shop"}'
        values: "16777216x30"
      - series: 'biha_archive_last_success_seconds{instance="db1", cluster="shop"}'
        values: "0+60x30"
      - series: 'biha_archive_behind_bytes{instance="db2", cluster="works"}'
        values: "16777216x30"
      - series: 'biha_archive_last_success_seconds{instance="db2", cluster="works"}'
        values: "3x30"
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
      - series: 'biha_verification_result{instance="db1", cluster="shop", result="different"}'
        values: "1x9 0x20"
      - series: 'biha_verification_timestamp_seconds{instance="db1", cluster="shop"}'
        values: "100x9 600x20"
      - series: 'biha_verification_result{instance="db2", cluster="shop", result="different"}'
        values: "1x30"
      - series: 'biha_verification_timestamp_seconds{instance="db2", cluster="shop"}'
        values: "100x30"
      - series: 'biha_repair_verification_state{instance="db2", cluster="shop", state="pending"}'
        values: "1x30"
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 5m
        exp_samples:
          - { labels: '{alertname="BihaDataDiffers"}', value: 1 }
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples:
          - { labels: '{alertname="BihaRepairNotVerified"}', value: 1 }
