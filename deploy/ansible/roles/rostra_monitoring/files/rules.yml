# Alerts of Rostra for Prometheus, for the jobs of scrape.yml. `action` says what to do.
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
          action: Start the servers that are down. Where a majority is lost for good, see docs/operate/quorum-recovery.md.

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

      - alert: RostraServerNearBound
        expr: >-
          consul_server_bounds_open_files >= 0.8 or consul_server_bounds_memory >= 0.8
          or consul_server_bounds_processor >= 0.8 or consul_server_bounds_nodes >= 0.8
          or consul_server_bounds_watches_of_an_agent >= 0.8
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "server {{ $labels.node }} uses {{ $value | humanizePercentage }} of a bound"
          description: It is one of open files, memory, processor, nodes, and the watches of one agent.
          action: "`rostra doctor` on any host names the bound, and says what helps."

      - alert: RostraVersionsDiffer
        expr: count by (dc) (count by (dc, version) (consul_version)) > 1
        for: 1d
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.dc }} has run {{ $value }} versions for a day"
          description: What is new in the latest one is off until all servers know it.
          action: Finish the upgrade, with `ansible-playbook rostra.rostra.upgrade`.

      - alert: RostraGuardHolds
        expr: min by (dc) (increase(consul_guard_trips[10m])) > 0 or min by (dc) (consul_guard_held) > 0
        labels: {severity: critical}
        annotations:
          summary: "a service of {{ $labels.dc }} has lost too many instances at once"
          description: The guard holds failing instances in answers, or has done so within 10 minutes. After its window they go out.
          action: "`rostra operator guard status` names those that are held. Where the checks are right, `rostra operator guard release`."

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
          description: "It has changed {{ $value | humanize }} times in 30 minutes. It moves traffic, or is held out until it is calm."
          action: Mend the service, or set `failures_before_critical` and `success_before_passing` of the check.

      - alert: RostraProxyWithoutConfiguration
        expr: consul_mesh_proxy_configured == 0
        for: 3m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.proxy }} of {{ $labels.node }} has no configuration"
          description: It lets nobody in and out, for it has no certificate, or nobody runs it.
          action: "`journalctl -u rostra` says what is missing. Often the token of its service may not write that service."

      - alert: RostraProxyHasProblems
        expr: consul_mesh_proxy_problems > 0
        for: 3m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.proxy }} of {{ $labels.node }} is not as it was asked for"
          description: Its Envoy is missing, or refuses a part of its configuration and goes on with the former one.
          action: "`rostra proxy status` on that host says why."

      - alert: RostraGatewayCertificateEnds
        expr: consul_mesh_gateway_cert_expiry < 14 * 86400
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.certificate }} of the gateway {{ $labels.proxy }} ends within 14 days"
          description: From then on no caller trusts the gateway.
          action: Write the entry anew, or move new files into the place of its files.

      - alert: RostraCatalogBehind
        expr: consul_sync_failing_seconds > 0 or consul_sync_refused > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "the catalog lacks what {{ $labels.node }} has registered"
          description: "Others do not find its new services, or still find those that are gone."
          action: "`journalctl -u rostra` has the servers' reason. Often a token may not write a service."

      - alert: RostraLeafNotRenewed
        expr: consul_leaf_certs_failing > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.node }} cannot get {{ $value }} leaf certificates"
          description: "A service is cut off from the mesh once its leaf has ended."
          action: "/v1/agent/metrics/certificates there says how long they last, and `journalctl -u rostra` why."

      - alert: RostraProxySilent
        expr: rostra_proxy_up == 0
        for: 3m
        labels: {severity: warning}
        annotations:
          summary: "the proxy {{ $labels.rostra_process }} of {{ $labels.node }} does not answer"
          description: "It has stopped, hangs, or is of an older version than its agent."
          action: "On that host: `rostra proxy status`, and `systemctl status rostra-proxies`."

      - alert: RostraLedgerIncomplete
        expr: increase(rostra_ledger_dropped_total[1h]) > 0 or increase(rostra_ledger_damaged_total[1h]) > 0
        labels: {severity: warning}
        annotations:
          summary: "the ledger of {{ $labels.node }} lacks flows"
          description: "Traffic is unharmed, but `rostra intention simulate` and `suggest` may miss a caller."
          action: "`journalctl -u rostra` names a damaged file or a full disk. docs/guides/observability.md has the limits."

      - alert: RostraTelemetryLost
        expr: rate(consul_telemetry_failures[5m]) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.node }} cannot deliver its telemetry"
          description: "A collector is away or too slow. Requests do not wait for it."
          action: "`journalctl -u rostra` has the address and the error, once a minute."

  - name: rostra-traffic
    rules:
      - alert: RostraCallsFail
        expr: >-
          sum by (dc, source, destination) (rate(rostra_mesh_requests_total{reporter="source",class=~"5xx|failed"}[5m]))
          / (sum by (dc, source, destination) (rate(rostra_mesh_requests_total{reporter="source"}[5m])) > 0.1) > 0.05
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value | humanizePercentage }} of the calls from {{ $labels.source }} to {{ $labels.destination }} fail"
          description: "They get 5xx or no answer, after all retries."
          action: "`rostra mesh routes -src {{ $labels.source }} -dst {{ $labels.destination }}` says which ones."

      - alert: RostraCallsDenied
        expr: sum by (dc, source, destination) (rate(rostra_mesh_requests_total{reporter="destination",decision="denied"}[5m])) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.destination }} keeps denying {{ $labels.source }}"
          description: "An intention is missing, or the caller has no business there."
          action: "`rostra mesh edges -denied -dst {{ $labels.destination }}` names the rule."
