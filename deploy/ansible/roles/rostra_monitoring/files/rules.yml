# Alerts of Rostra for Prometheus, for the job `rostra` of scrape.yml. `action` says what to do.
groups:
  - name: rostra-cluster
    rules:
      - alert: RostraNoLeader
        expr: sum by (dc) (consul_server_isLeader or 0 * consul_session_connected) == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.dc }} has no leader: nothing can be written"
          description: Fewer than half of the servers run and reach each other. Services are still found by what agents know.
          action: Start the servers that are down. Where a majority is lost for good, see docs/recovery.md.

      - alert: RostraQuorumAtRisk
        expr: consul_autopilot_failure_tolerance == 0 and on (instance) consul_server_raft_members > 2
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.dc }} cannot lose another server"
          description: So many servers are away or behind that the next loss leaves no leader.
          action: "`rostra operator autopilot state` names those that are not healthy. Bring them back, or replace them."

      - alert: RostraServerUnhealthy
        expr: consul_autopilot_server_healthy == 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "server {{ $labels.server }} is away, or lags behind"
          description: "The leader, {{ $labels.node }}, does not hear it, or it lacks too much of the log."
          action: "On {{ $labels.server }}: `systemctl status rostra-server`, its disk, its way to port 8300 of the leader."

      - alert: RostraElections
        expr: sum by (dc) (increase(consul_raft_state_candidate[15m])) > 3
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.dc }} elects leaders again and again"
          description: "{{ $value | humanize }} elections in 15 minutes. Writes wait during each."
          action: Look for a slow disk (RostraWritesSlow), a busy processor, or a lossy network between the servers.

      - alert: RostraWritesSlow
        expr: histogram_quantile(0.99, sum by (dc, node, le) (rate(consul_server_raft_commit_bucket[5m]))) > 0.2
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "writes at {{ $labels.node }} are slow"
          description: "One in a hundred takes more than {{ $value | humanizeDuration }} until a majority has it on disk."
          action: Compare consul_server_raft_sync of the servers. A disk that syncs slowly should not be shared with others.

      - alert: RostraVersionsDiffer
        expr: count by (dc) (count by (dc, version) (consul_version)) > 1
        for: 1d
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.dc }} has run {{ $value }} versions for a day"
          description: What is new in the latest one is off until all servers know it.
          action: Finish the upgrade, with `ansible-playbook rostra.rostra.upgrade`.

      - alert: RostraDefect
        expr: increase(consul_server_counts_internal_errors[1h]) > 0
        labels: {severity: warning}
        annotations:
          summary: "a command failed at {{ $labels.node }} in an unforeseen way"
          description: This is a defect of Rostra. The state is unharmed, the command had no effect.
          action: Report it with the lines of `journalctl -u rostra-server` of that hour.

  - name: rostra-host
    rules:
      - alert: RostraAgentUnreachable
        expr: up{job="rostra"} == 0
        for: 3m
        labels: {severity: warning}
        annotations:
          summary: "Prometheus does not reach the agent of {{ $labels.node }}"
          description: The host is down, its agent has stopped, or it refuses the token or the certificate.
          action: "`rostra members` says whether the servers hear it. On the host: `systemctl status rostra`."

      - alert: RostraAgentAlone
        expr: consul_session_connected == 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "the agent of {{ $labels.node }} reaches no server"
          description: It answers with what it knew last, and the services of the host may be taken for lost.
          action: Look at the way from there to port 8300 of the servers, and at `journalctl -u rostra`.

      - alert: RostraDiskFullSoon
        expr: >-
          consul_host_disk_available / consul_host_disk_size < 0.1
          or predict_linear(consul_host_disk_available[6h], 86400) < 0 and consul_host_disk_available / consul_host_disk_size < 0.4
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "the disk below {{ $labels.path }} of {{ $labels.node }} is full soon"
          description: It has less than a tenth left, or is full within a day if this goes on. A server stops on a full disk.
          action: Free space, or enlarge it. The log of a server itself stays bounded.

      - alert: RostraMeshCaAges
        expr: consul_mesh_active_root_ca_life_left < 0.5 or consul_mesh_active_signing_ca_life_left < 0.5
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "the mesh's CA has {{ $value | humanizePercentage }} of its life left"
          description: "Its root or its intermediate is past half of its life, says {{ $labels.node }}."
          action: "`rostra connect ca status` says which one, and what to do."

      - alert: RostraMeshCaExpires
        expr: consul_mesh_active_root_ca_life_left < 0.1 or consul_mesh_active_signing_ca_life_left < 0.1
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "the mesh's CA has {{ $value | humanizePercentage }} of its life left"
          description: "When its root or its intermediate ends, no service can connect to another."
          action: "`rostra connect ca status` says which one, and what to do."

      - alert: RostraCertificateExpires
        expr: >-
          consul_agent_tls_cert_expiry < 30 * 86400
          or (consul_mesh_proxy_leaf_expiry and consul_mesh_proxy_leaf_life_left < 0.1)
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "a certificate of {{ $labels.node }} ends in {{ $value | humanizeDuration }}"
          description: "It is that of {{ or $labels.proxy `the node` }}. It should have been renewed long before, by itself."
          action: "`journalctl -u rostra` says why. Often the host reaches no server, or its clock is wrong."

      - alert: RostraCheckFlaps
        expr: increase(consul_check_changes[30m]) > 6
        labels: {severity: warning}
        annotations:
          summary: "check {{ $labels.check }} of {{ $labels.node }} flaps"
          description: "It has changed {{ $value | humanize }} times in 30 minutes. Each change moves traffic."
          action: Mend the service, or set `failures_before_critical` and `success_before_passing` of the check.

      - alert: RostraProxyWithoutConfiguration
        expr: consul_mesh_proxy_configured == 0
        for: 3m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.proxy }} of {{ $labels.node }} has no configuration"
          description: It lets nobody in and out, for it has no certificate, or nobody runs it.
          action: "`journalctl -u rostra` says what is missing. Often the token of its service may not write that service."
