# Alerts on the metrics of Rackferry's coordinators and agents; what each means and what to do is in docs/monitor.md.
# Figures of the site are summed over the coordinators: those that do not lead show 0.
groups:
  - name: rackferry-site
    rules:
      - alert: RackferryOperatorNeeded
        expr: sum by (code) (rackferry_coordinator_problems{code=~"owner_uncertain|astray|halted|host_duplicate"}) > 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $value }} problem(s) of the kind {{ $labels.code }}: an operator is needed"
          description: "rackferry doctor shows cause and fix of each. Do not start VMs by hand before that."
      - alert: RackferryVmLost
        expr: sum(increase(rackferry_coordinator_migrations_ended_total{outcome="lost"}[10m])) > 0
        labels: { severity: critical }
        annotations:
          summary: "A VM was lost in a migration"
          description: "rackferry migration list --all names it with the reason; start it again from its disks."
      - alert: RackferryPostCopyPaused
        expr: sum(rackferry_coordinator_migrations{phase="post_copy_paused"}) > 0
        for: 15s
        labels: { severity: critical }
        annotations:
          summary: "{{ $value }} VM(s) wait for pages of their sources"
          description: "rackferry doctor names the agent or link to restore. Ending either QEMU, or rebooting either host, loses the VM."
      - alert: RackferryMigrationsRollBack
        expr: sum(increase(rackferry_coordinator_migrations_ended_total{outcome="rolled_back"}[15m])) > 5
        labels: { severity: warning }
        annotations:
          summary: "More than 5 migrations rolled back within 15 min"
          description: "The VMs keep running at their sources. rackferry migration list --all shows the reasons."
      - alert: RackferryVmUnprotected
        expr: sum(rackferry_coordinator_problems{code="unprotected"}) > 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $value }} protected VM(s) have no current backup, or not the one that their policy asks for"
          description: "rackferry doctor shows why."
      - alert: RackferryAgentAway
        expr: sum(rackferry_coordinator_hosts{state="away"}) > 0
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "{{ $value }} host(s) without a connected agent"
          description: "rackferry doctor names them. No migration starts there; those that switch over may wait with their VM paused."
      - alert: RackferryLinkFull
        expr: >-
          sum by (link, direction) (rackferry_coordinator_link_sent_bytes_per_second)
          / on (link) group_left sum by (link) (rackferry_coordinator_link_limit_bytes_per_second > 0) > 0.95
        for: 30m
        labels: { severity: info }
        annotations:
          summary: "Migrations have used the limit of link {{ $labels.link }} for 30 min"
          description: "The limit decides how long evacuations take. rackferry limit set raises it, if the link's other users allow."
      - alert: RackferryLinkOverLimit
        expr: >-
          sum by (link, direction) (rackferry_coordinator_link_sent_bytes_per_second)
          / on (link) group_left sum by (link) (rackferry_coordinator_link_limit_bytes_per_second > 0) > 1.1
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "Migrations send more over link {{ $labels.link }} than its limit"
          description: "A source exceeds its rate: look for agents of another version (rackferry doctor). rackferry pause stops new migrations."
  - name: rackferry-coordinators
    rules:
      - alert: RackferryNoLeader
        expr: (sum(rackferry_coordinator_leads) or vector(0)) < 1
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "No coordinator is the leader"
          description: "No migration can start or commit; VMs keep running. rackferry cluster status names the coordinators: start a majority of them."
      - alert: RackferryLogBehind
        expr: max by (node) (rackferry_coordinator_log_lag_entries) > 1000
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Coordinator {{ $labels.node }} is {{ $value }} entries behind"
          description: "It is down, cut off, or its disk is slow. Until it is back, the cluster tolerates one failure less."
      - alert: RackferryCommitSlow
        expr: histogram_quantile(0.99, sum by (le) (rate(rackferry_coordinator_commit_seconds_bucket[5m]))) > 0.5
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "1 % of the commits take longer than 0.5 s"
          description: "VMs are paused during their commit. Check the disks of the coordinators (fsync) and the network between them."
      - alert: RackferryTurnSlow
        expr: histogram_quantile(0.99, sum by (le) (rate(rackferry_coordinator_turn_seconds_bucket[5m]))) > 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "1 % of the leader's turns take longer than 1 s"
          description: "If commits are fast, the leader's CPU is too slow or shared: move the coordinator to another machine."
      - alert: RackferryQueueLong
        expr: max by (instance, queue) (rackferry_coordinator_queue_depth) > 2048
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "Half of the queue {{ $labels.queue }} of {{ $labels.instance }} is full"
          description: "The coordinator is overloaded: check its turn and commit times."
      - alert: RackferryCertificateExpires
        expr: rackferry_tls_certificate_expiry_timestamp_seconds - time() < 20 * 86400
        for: 1h
        labels: { severity: warning }
        annotations:
          summary: "The certificate of {{ $labels.instance }} expires within 20 days"
          description: "An agent renews its own: no coordinator has ca.key, or none is reachable. A coordinator's: rackferry issue coordinator NAME --ca DIR."
      - alert: RackferryCaExpires
        expr: min(rackferry_tls_ca_expiry_timestamp_seconds) - time() < 90 * 86400
        for: 1h
        labels: { severity: warning }
        annotations:
          summary: "The site's CA expires within 90 days"
          description: "Replace it step by step, or hosts are locked out: docs/security.md, Replace the CA."
      - alert: RackferryCallersRefused
        expr: sum by (instance, reason) (increase(rackferry_connections_refused_total{reason!="handshake"}[10m])) > 100
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} refuses callers: {{ $labels.reason }}"
          description: "A caller reconnects endlessly, or a setting of [admission] is too small for the site: the program's log names it."
  - name: rackferry-agents
    rules:
      - alert: RackferryAgentDisconnected
        expr: rackferry_coordinator_connected == 0
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "The agent of {{ $labels.instance }} has no connection to the leading coordinator"
          description: "No migration starts on its host. journalctl -u rackferry-agent shows the cause."
      - alert: RackferrySessionStuck
        expr: sum by (instance, side) (increase(rackferry_migrations_total{outcome=~"stopped|stuck"}[10m])) > 0
        labels: { severity: warning }
        annotations:
          summary: "A session of {{ $labels.instance }} ended with its VM stopped"
          description: "The coordinator normally resolves this within seconds. If not, rackferry doctor lists the VM."
      - alert: RackferryPageVerifyFailures
        expr: sum by (instance) (increase(rackferry_page_verify_failures_total[10m])) > 100
        labels: { severity: warning }
        annotations:
          summary: "Pages from neighbours of {{ $labels.instance }} do not match their digests"
          description: "The source was asked instead: nothing is damaged. A neighbour's guests overwrite pages unusually fast, or its memory is faulty."
      - alert: RackferryContentsLate
        expr: >-
          sum by (instance) (rate(rackferry_bytes_total{kind="supplied"}[10m]))
          / sum by (instance) (rate(rackferry_bytes_total{kind="duplicate"}[10m])) > 0.05
        for: 10m
        labels: { severity: info }
        annotations:
          summary: "More than 5 % of the duplicate pages from {{ $labels.instance }} were sent twice"
          description: "Hosts of the target rack get pages too late, or fail: check the load of that rack."
