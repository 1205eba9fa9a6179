# Alerts for a biha cluster. Each member's job is named "biha", with a label "cluster" (see prometheus.yml).

groups:
  - name: biha
    rules:
      - alert: BihaNoLeader
        expr: sum by (cluster) (biha_primary) == 0 or sum by (cluster) (up{job="biha"}) == 0
        for: 30s
        labels:
          severity: critical
        annotations:
          summary: "No node accepts writes in cluster {{ $labels.cluster }}."
          description: >-
            No reachable node accepts writes. Run "bihactl status" on any member, and see docs/troubleshooting.md.

      - alert: BihaCommitsWait
        expr: biha_commits_waiting == 1
        for: 10s
        labels:
          severity: critical
        annotations:
          summary: "Commits wait for other nodes in cluster {{ $labels.cluster }}."
          description: >-
            Too few followers or sites confirm WAL. "bihactl status" names them.

      - alert: BihaQuorumAtRisk
        # A cluster with two voters always needs both: this alert would never end.
        expr: biha_voters_online <= biha_quorum and biha_voters > 2 and biha_primary == 1
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "If one more node is lost, cluster {{ $labels.cluster }} becomes read-only."
          description: >-
            The leader reaches only as many voters as its quorum requires. Restore the missing node.

      - alert: BihaServiceMode
        # Long enough for most maintenance: the alert is for a service mode that was left on by mistake.
        expr: max by (cluster) (biha_service_mode) == 1
        for: 4h
        labels:
          severity: warning
        annotations:
          summary: "If the leader of cluster {{ $labels.cluster }} fails, there is no automatic failover."
          description: >-
            Service mode has been on for four hours. "bihactl service-mode off" ends it.

      - alert: BihaMemberDown
        expr: up{job="biha"} == 0
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "Node {{ $labels.instance }} does not answer."

      - alert: BihaReplicaBehind
        expr: biha_replay_lag_bytes > 256 * 1024 * 1024 or biha_replay_lag_seconds > 300
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "Follower {{ $labels.instance }} is behind its leader."
          description: >-
            Its reads are stale, and its promotion would take longer. Look for a long query on the follower, or for a disk
            that cannot keep up.

      - alert: BihaSlotNearBudget
        expr: biha_slot_retained_bytes > on (instance) group_left () (0.8 * biha_slot_budget_bytes)
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "Slot {{ $labels.slot }} on {{ $labels.instance }} retains over 80 % of its WAL limit."
          description: >-
            Beyond max_slot_wal_keep_size its WAL is removed, and the node that needs it must be re-cloned. Restore that
            node, or drop the slot if it is unused.

      - alert: BihaSlotRunsOut
        # On a busy cluster a slot that keeps up has little time left, too. So it must have kept more and more for a while.
        expr: >-
          biha_slot_left_seconds < 3600
          and predict_linear(biha_slot_retained_bytes[10m], 3600) > on (instance) group_left () biha_slot_budget_bytes
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "Slot {{ $labels.slot }} on {{ $labels.instance }} will be lost within an hour."
          description: >-
            Its node or backup server is offline, or cannot keep up. Restore it, or raise max_slot_wal_keep_size on every node.

      - alert: BihaSlotLost
        expr: biha_slot_lost == 1
        labels:
          severity: warning
        annotations:
          summary: "Slot {{ $labels.slot }} on {{ $labels.instance }} has lost WAL that it should have kept."

      - alert: BihaSlotNotReady
        # A new node has the slot at once, but not the WAL from before it was made.
        expr: biha_kept_slot_ready == 0
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "The backup server or subscriber that uses slot {{ $labels.slot }} could not continue on {{ $labels.instance }}."
          description: >-
            As leader, that node would lack WAL that the backup server has not received yet. Check why the backup server is so far
            behind, and whether max_replication_slots allows a copy of the slot.

      - alert: BihaArchiveBehind
        # Under a heavy write load, some file is always waiting to be archived.
        expr: >-
          (biha_archive_behind_bytes > 0 and biha_archive_last_success_seconds > 300)
          or biha_archive_behind_bytes > 1024 * 1024 * 1024
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "The archive of {{ $labels.instance }} is {{ $value | humanize1024 }}B behind."
          description: >-
            Backups lack that WAL, and the disk fills, because WAL is kept until it is archived. The server log shows why
            archive_command fails.

      - alert: BihaCertificateEnds
        expr: biha_certificate_expiry_timestamp_seconds - time() < 30 * 86400
        labels:
          severity: warning
        annotations:
          summary: "The certificate of {{ $labels.instance }} expires in {{ $value | humanizeDuration }}."
          description: >-
            The other nodes will then reject this node. Replace the files that biha.ssl_certificate and
            biha.ssl_private_key name.

      - alert: BihaNodeError
        expr: biha_node_error == 1
        labels:
          severity: critical
        annotations:
          summary: "Node {{ $labels.instance }} is in NODE_ERROR: {{ $labels.type }}."
          description: >-
            A rewind or a re-clone has failed, or is not allowed. biha.error_details() on the node gives the remedy.

      # Only the newest result counts, because a node that was down may have missed it.
      - alert: BihaDataDiffers
        expr: >-
          max by (cluster) (biha_verification_timestamp_seconds and ignoring (result) biha_verification_result{result="different"} == 1)
          == max by (cluster) (biha_verification_timestamp_seconds)
        labels:
          severity: critical
        annotations:
          summary: "The nodes of cluster {{ $labels.cluster }} do not hold the same data."
          description: >-
            "bihactl verify" names the node and the remedy. Run it again afterwards to clear this alert.

      - alert: BihaRepairNotVerified
        expr: sum without (state) (biha_repair_verification_state{state=~"pending|not verified|failed"}) > 0
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "The last repair of {{ $labels.instance }} is not verified."
          description: >-
            The node's data may differ from the leader's. "bihactl doctor" gives the reason.

      - alert: BihaDiskSpaceLow
        expr: biha_disk_used_ratio > 0.9 or (biha_disk_used_ratio > 0.6 and predict_linear(biha_disk_used_ratio[30m], 4 * 3600) > 1)
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "A disk of {{ $labels.instance }} is nearly full, or will be full within four hours."
          description: >-
            The disks of the other nodes usually fill at the same time. biha.disk_usage() names the directory.

      - alert: BihaDiskFailing
        expr: biha_disk_failing == 1 or biha_disk_silence_seconds > 5
        for: 10s
        labels:
          severity: critical
        annotations:
          summary: "A disk of {{ $labels.instance }} is not writable, or is full."

      - alert: BihaLeaderChangesOften
        expr: sum by (cluster) (increase(biha_events_total{event="FAILOVER"}[1h])) > 3
        labels:
          severity: warning
        annotations:
          summary: "Cluster {{ $labels.cluster }} has failed over {{ $value | humanize }} times within an hour."
          description: >-
            Look at "Cause" in the recent events on the status page (/ui). Pauses of hosts or of the network that are longer than
            the election timeout cause elections.
