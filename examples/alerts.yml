# Alerts for a biha cluster. Each member's job is named "biha", with a label "cluster" (see prometheus.yml).
#
# The servers judge the problems (docs/recover/problems.md), and these rules only decide how long a problem may last. A rule adds a condition
# of its own only where Prometheus knows more: a node that does not answer, or a trend. Every node lists the problems of all nodes,
# and local="true" selects the node that has found a problem.

groups:
  - name: biha
    rules:
      - alert: BihaNoLeader
        expr: >-
          count by (cluster) (biha_problem{code="no_leader"}) == count by (cluster) (biha_problems{severity="critical"})
          or sum by (cluster) (biha_primary) == 0 or sum by (cluster) (up{job="biha"}) == 0
        for: 30s
        labels:
          severity: critical
        annotations:
          summary: "No node accepts writes in cluster {{ $labels.cluster }}."
          description: >-
            No reachable node accepts writes. Run "bihactl status" on any member, and see docs/recover/troubleshooting.md.

      - alert: BihaCommitsWait
        expr: max without (code, severity, member, subject, local) (biha_problem{code="commits_waiting", local="true"})
        for: 10s
        labels:
          severity: critical
        annotations:
          summary: "Commits wait for other nodes in cluster {{ $labels.cluster }}."
          description: >-
            Too few followers or sites confirm WAL. "bihactl status" names them.

      - alert: BihaCriticalProblem
        expr: >-
          max by (cluster, code, member, subject)
          (biha_problem{severity="critical", code!~"no_leader|commits_waiting|disk_failing|tablespace_failing"})
        for: 10s
        labels:
          severity: critical
        annotations:
          summary: "Cluster {{ $labels.cluster }} has a critical problem: {{ $labels.code }}."
          description: >-
            "bihactl status" gives the cause and the remedy.

      - alert: BihaLostCommits
        expr: max by (cluster, code, member, subject) (biha_problem{code=~"lost_commits|loss_unknown"})
        labels:
          severity: warning
        annotations:
          summary: >-
            Cluster {{ $labels.cluster }} {{ if eq $labels.code "lost_commits" }}has{{ else }}may have{{ end }} lost commits of node
            {{ $labels.member }}.
          description: >-
            See docs/recover/after-a-failover.md. "bihactl acknowledge" ends this alert.

      - alert: BihaSlowFailover
        expr: max by (cluster) (biha_problem{code="slow_failover"})
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "A failover would take too long in cluster {{ $labels.cluster }}."
          description: >-
            The next leader would first have to replay much WAL. See docs/configure/replay-lag.md.

      # All problems that have no alert of their own.
      - alert: BihaProblem
        expr: >-
          max by (cluster, code, member, subject) (biha_problem{severity=~"error|warning",
          code!~"lost_commits|loss_unknown|no_redundancy|service_mode|replay_lag|slow_failover|slot_near_limit|slot_lost|archive_behind",
          code!~"certificate_expiring|node_error|data_differs|repair_unverified|disk_space_low|disk_failing|tablespace_failing"})
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "Cluster {{ $labels.cluster }} has the problem {{ $labels.code }}."
          description: >-
            "bihactl status" gives the cause and the remedy.

      - alert: BihaQuorumAtRisk
        expr: max without (code, severity, member, subject, local) (biha_problem{code="no_redundancy", local="true", severity="error"})
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "If one more node is lost, cluster {{ $labels.cluster }} becomes read-only."
          description: >-
            "bihactl status" names the nodes that the cluster cannot do without, and the remedy.

      - alert: BihaServiceMode
        # Long enough for most maintenance: the alert is for a service mode that was left on by mistake.
        expr: max by (cluster) (biha_problem{code="service_mode"})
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
        expr: max without (code, severity, member, subject, local) (biha_problem{code="replay_lag", local="true", severity="warning"})
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "Follower {{ $labels.instance }} is behind its leader."
          description: >-
            Its reads are stale, and its promotion would take longer. Look for a long query on the follower, or for a disk
            that cannot keep up.

      - alert: BihaSlotNearBudget
        expr: >-
          max without (code, severity, subject, local)
          (label_replace(biha_problem{code="slot_near_limit", local="true"}, "slot", "$1", "subject", "(.*)"))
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
        expr: >-
          max without (code, severity, subject, local)
          (label_replace(biha_problem{code="slot_lost", local="true"}, "slot", "$1", "subject", "(.*)"))
        labels:
          severity: warning
        annotations:
          summary: "Slot {{ $labels.slot }} on {{ $labels.instance }} has lost WAL that it should have kept."

      - alert: BihaSlotNotReady
        # A new node has the slot at once, but not the WAL from before it was made.
        expr: >-
          max without (code, severity, subject, local)
          (label_replace(biha_problem{code="slot_not_ready", local="true"}, "slot", "$1", "subject", "(.*)"))
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "The backup server or subscriber that uses slot {{ $labels.slot }} could not continue on {{ $labels.instance }}."
          description: >-
            As leader, that node would lack WAL that the backup server has not received yet. Check why the backup server is so far
            behind, and whether max_replication_slots allows a copy of the slot.

      - alert: BihaArchiveBehind
        expr: biha_archive_behind_bytes and on (instance) biha_problem{code="archive_behind", local="true"}
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "The archive of {{ $labels.instance }} is {{ $value | humanize1024 }}B behind."
          description: >-
            Backups lack that WAL, and the disk fills, because WAL is kept until it is archived. The server log shows why
            archive_command fails.

      - alert: BihaCertificateEnds
        expr: >-
          biha_certificate_expiry_timestamp_seconds - time() and on (instance)
          biha_problem{code="certificate_expiring", subject!="ssl_cert_file", local="true"}
        labels:
          severity: warning
        annotations:
          summary: "The certificate of {{ $labels.instance }} expires in {{ $value | humanizeDuration }}."
          description: >-
            The other nodes will then reject this node. Replace the files that biha.ssl_certificate and
            biha.ssl_private_key name.

      - alert: BihaClientCertificateEnds
        expr: biha_problem{code="certificate_expiring", subject="ssl_cert_file", local="true"}
        labels:
          severity: warning
        annotations:
          summary: "The certificate that {{ $labels.instance }} shows to clients expires within 30 days."
          description: >-
            Clients that verify it will then be unable to connect. Replace the files that ssl_cert_file and ssl_key_file name.

      - alert: BihaNodeError
        expr: biha_node_error == 1 and on (instance) biha_problem{code="node_error"}
        labels:
          severity: critical
        annotations:
          summary: "Node {{ $labels.instance }} is in NODE_ERROR: {{ $labels.type }}."
          description: >-
            A rewind or a re-clone has failed, or is not allowed. biha.error_details() on the node gives the remedy.

      - alert: BihaDataDiffers
        expr: max by (cluster) (biha_problem{code="data_differs"})
        labels:
          severity: critical
        annotations:
          summary: "The nodes of cluster {{ $labels.cluster }} do not hold the same data."
          description: >-
            "bihactl verify" names the node and the remedy. Run it again afterwards to clear this alert.

      - alert: BihaRepairNotVerified
        expr: max by (cluster, member) (biha_problem{code="repair_unverified"})
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "The last repair of node {{ $labels.member }} is not verified."
          description: >-
            The node's data may differ from the leader's. "bihactl doctor" gives the reason.

      - alert: BihaDiskSpaceLow
        expr: >-
          max without (code, severity, member, subject, local) (biha_problem{code="disk_space_low", local="true", severity!="notice"})
          or (biha_disk_used_ratio > 0.6 and predict_linear(biha_disk_used_ratio[30m], 4 * 3600) > 1)
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "A disk of {{ $labels.instance }} is nearly full, or will be full within four hours."
          description: >-
            The disks of the other nodes usually fill at the same time. biha.disk_usage() names the directory.

      - alert: BihaDiskFailing
        expr: max without (code, severity, member, subject, local) (biha_problem{code=~"disk_failing|tablespace_failing", local="true"})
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
