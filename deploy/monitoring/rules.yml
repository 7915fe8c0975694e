# Prometheus alerts for the jobs in scrape.yml. The annotation `action` says what to do.
groups:
  - name: rostra-cluster
    rules:
      - alert: RostraNoTargets
        expr: absent(up{job="rostra"})
        for: 3m
        labels: {severity: critical}
        annotations:
          summary: "Prometheus has discovered no Rostra agent, so no other alert can fire"
          description: "Discovery fails if no server responds, if the local agent is down, or if the token is rejected."
          action: "Run `rostra doctor` on the host of Prometheus, and look for discovery errors in the log of Prometheus."

      - alert: RostraNoLeader
        expr: sum by (dc) (consul_server_isLeader or 0 * consul_session_connected) == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.dc }} has no leader, so all writes fail"
          description: "The servers have no quorum. Service discovery continues from the agents' last known state."
          action: "Start the servers that are down. If a majority is permanently lost, see docs/operate/quorum-recovery.md."

      - alert: RostraQuorumAtRisk
        expr: consul_autopilot_failure_tolerance == 0 and on (instance) consul_server_raft_members > 2
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.dc }} cannot tolerate another server failure"
          description: "So many servers are down or lagging that one more failure would lose the quorum."
          action: "`rostra operator autopilot state` lists the unhealthy servers. Restore or replace them."

      - alert: RostraServerUnhealthy
        expr: consul_autopilot_server_healthy == 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "Server {{ $labels.server }} is unreachable or lagging"
          description: "The leader, {{ $labels.node }}, cannot reach it, or its Raft log is more than 3 s or MaxTrailingLogs entries behind."
          action: "`rostra operator autopilot state` gives the reason. Check that host's `systemctl status rostra-server` and disk, and the leader's port 8300."

      - alert: RostraElections
        expr: sum by (dc) (increase(consul_raft_state_candidate[15m])) > 3
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.dc }} has frequent leader elections"
          description: "There were {{ $value | humanize }} elections in 15 minutes. Writes wait during each election."
          action: "Look for a slow disk (RostraWritesSlow), high CPU use, or packet loss between the servers."

      - alert: RostraWritesSlow
        expr: histogram_quantile(0.99, sum by (dc, node, le) (rate(consul_server_raft_commit_bucket[5m]))) > 0.2
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Writes on {{ $labels.node }} are slow"
          description: "The p99 commit latency is {{ $value | humanizeDuration }}."
          action: "Compare consul_server_raft_sync across the servers. If a disk syncs slowly, do not share it with other programs."

      - alert: RostraServerNearBound
        expr: >-
          consul_server_bounds_open_files >= 0.8 or consul_server_bounds_memory >= 0.8
          or consul_server_bounds_processor >= 0.8 or consul_server_bounds_nodes >= 0.8
          or consul_server_bounds_watches_of_an_agent >= 0.8
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Server {{ $labels.node }} is at {{ $value | humanizePercentage }} of a limit"
          description: "The limit is one of open files, memory, CPU, nodes, or watches per agent."
          action: "Run `rostra doctor` on any host, with its agent's configuration. It names the limit and the fix."

      - alert: RostraVersionsDiffer
        expr: count by (dc) (count by (dc, version) (consul_version)) > 1
        for: 1d
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.dc }} has been running {{ $value }} versions for a day"
          description: "New features stay disabled until all servers are upgraded."
          action: "Finish the upgrade, for example with `ansible-playbook rostra.rostra.upgrade`."

      - alert: RostraGuardHolds
        expr: min by (dc) (increase(consul_guard_trips[10m])) > 0 or min by (dc) (consul_guard_held) > 0
        labels: {severity: critical}
        annotations:
          summary: "A service in {{ $labels.dc }} lost too many instances at once"
          description: "The health guard is keeping failing instances in results, or did so in the last 10 minutes. They are removed when its window ends."
          action: "`rostra operator guard status` lists the instances. If the checks are correct, run `rostra operator guard release`."

      - alert: RostraDefect
        expr: increase(consul_server_counts_internal_errors[1h]) > 0 or increase(consul_agent_internal_errors[1h]) > 0
        labels: {severity: warning}
        annotations:
          summary: "An internal error occurred on {{ $labels.node }}"
          description: "This is a bug in Rostra. It affected only one part, and the state is intact."
          action: "Report it, with that hour's output of `journalctl -u rostra -u rostra-server`."
      - alert: RostraPartFailing
        expr: consul_parts_failing > 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "A part of Rostra is failing on {{ $labels.node }}"
          description: "The process keeps running without it. The metric `consul_part_status` names the part."
          action: "Run `rostra doctor` on that node. It shows the problem and the fix."

  # `dc` is the datacenter that reports the metric, and `datacenter` is the one that it is about.
  - name: rostra-links
    rules:
      - alert: RostraLinkDown
        expr: >-
          max by (dc, datacenter) (consul_link_up) == 0
          unless on (dc, datacenter) (consul_link_waiting > 0 or consul_link_conflict > 0)
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.dc }} cannot reach {{ $labels.datacenter }}"
          description: >-
            No server has a connection. Imported services keep their last known state. Requests for a federated datacenter fail,
            except for DNS and stale reads.
          action: "`rostra link status {{ $labels.datacenter }}` shows the reason. Check the connection between the servers on port 8300."

      - alert: RostraLinkWaiting
        expr: max by (dc, datacenter) (consul_link_waiting) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.datacenter }} is waiting for {{ $labels.dc }} to accept its link"
          description: "No requests cross the link until an operator accepts it."
          action: "Check its servers with `rostra link status {{ $labels.datacenter }}`. Then run `rostra link accept` or `rostra link remove`."

      - alert: RostraMeshGatewayDown
        expr: >-
          max by (dc, datacenter) (consul_link_gateways - consul_link_gateways_healthy) > 0
          unless on (dc, datacenter) max by (dc, datacenter) (consul_link_gateways_healthy) == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "A mesh gateway of {{ $labels.datacenter }} is down"
          description: "Calls between sites use its other gateways."
          action: "Run `rostra mesh check GATEWAY` on the gateway's host."

      - alert: RostraNoMeshGateway
        expr: max by (dc, datacenter) (consul_link_gateways_healthy) == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "All mesh gateways of {{ $labels.datacenter }} are down"
          description: "Calls that need these gateways fail, or fail over to another site."
          action: "Run `rostra mesh check GATEWAY` on the gateways' hosts."

      - alert: RostraImportOverQuota
        expr: max by (dc, datacenter) (consul_imports_withheld) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The imports of {{ $labels.dc }} from {{ $labels.datacenter }} exceed the quota"
          description: "Some services or instances of that site are missing here."
          action: "`rostra link status {{ $labels.datacenter }}` shows the quota. Export fewer services or instances there."

      - alert: RostraLinkDegraded
        expr: >-
          max by (dc, datacenter) (consul_link_degraded) > 0
          unless on (dc, datacenter) consul_imports_withheld > 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "The mesh does not fully work between {{ $labels.dc }} and {{ $labels.datacenter }}"
          description: "The link is active, but that site's trust bundle is refused, or the imports from it fail."
          action: "`rostra link status {{ $labels.datacenter }}` shows the reason."

      - alert: RostraTwoPrimaries
        expr: max by (dc, datacenter) (consul_link_conflict) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.dc }} and {{ $labels.datacenter }} disagree about the primary datacenter"
          description: "They refuse each other's requests, and their ACLs and intentions can diverge."
          action: "Keep the site with the data you need as the primary. At the other, `rostra link follow PRIMARY` lists what would change."

      - alert: RostraReplicationStopped
        expr: max by (dc) (consul_replication_stopped) > 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.dc }} has stopped replicating the primary"
          description: "Tokens that are deleted at the primary stay valid here, and new intentions do not apply."
          action: "`rostra doctor` on a server shows the reason. Until it is fixed, revoke access with `rostra link block`."

      - alert: RostraReplicationBehind
        expr: >-
          max by (dc) (consul_replication_lag_seconds) > 60
          unless on (dc) consul_replication_stopped > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.dc }} is {{ $value | humanizeDuration }} behind the primary"
          description: "Recent changes to tokens, policies, configuration entries and intentions may not apply here."
          action: "Check the link to the primary with `rostra link list`, and that the primary has a leader."

      - alert: RostraLocalOverrides
        expr: max by (datacenter) (consul_link_local_overrides) > 0
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.datacenter }} has {{ $value }} local overrides"
          description: "These blocked tokens and local denies apply only at this site. Other sites still allow the access."
          action: "`rostra link overrides` lists them. Make the same changes at the primary, and then run `rostra link unblock`."

  - name: rostra-host
    rules:
      - alert: RostraAgentUnreachable
        expr: up{job="rostra"} == 0
        for: 3m
        labels: {severity: warning}
        annotations:
          summary: "Prometheus cannot scrape the agent on {{ $labels.node }}"
          description: "The host is down, the agent has stopped, or the token or certificate is rejected."
          action: "Check the node's status in `rostra members`, and `systemctl status rostra` on the host."

      - alert: RostraAgentAlone
        expr: consul_session_connected == 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "The agent on {{ $labels.node }} cannot reach any server"
          description: "It is serving its last known state, and the host's services may be marked as failed."
          action: "Check the connection from the host to the servers' port 8300, and `journalctl -u rostra`."

      - alert: RostraOfflineTimeLow
        expr: consul_offline_remaining_seconds < 24 * 3600 and on (instance) consul_offline_active == 1
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.node }} can go on without servers for only {{ $value | humanizeDuration }} ({{ $labels.part }})"
          description: "It reaches no leader. After that time, a leaf certificate expires or its stored state is too old."
          action: "Bring the servers back. `rostra doctor` on that host names the limit; see docs/operate/outage.md."

      - alert: RostraDiskFullSoon
        expr: >-
          consul_host_disk_available / consul_host_disk_size < 0.1
          or predict_linear(consul_host_disk_available[6h], 86400) < 0 and consul_host_disk_available / consul_host_disk_size < 0.4
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "The disk of {{ $labels.path }} on {{ $labels.node }} is almost full"
          description: "Less than 10% is free, or it will be full within a day at the current rate. A server stops if its disk is full."
          action: "Free some space, or enlarge the disk. The Raft log itself does not grow without limit."

      - alert: RostraMeshCaAges
        expr: consul_mesh_active_root_ca_life_left < 0.5 or consul_mesh_active_signing_ca_life_left < 0.5
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "The mesh CA has {{ $value | humanizePercentage }} of its lifetime left"
          description: "{{ $labels.node }} reports that the root or the intermediate has passed half of its lifetime."
          action: "`rostra connect ca status` shows which certificate it is, and what to do."

      - alert: RostraMeshCaExpires
        expr: consul_mesh_active_root_ca_life_left < 0.1 or consul_mesh_active_signing_ca_life_left < 0.1
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "The mesh CA has {{ $value | humanizePercentage }} of its lifetime left"
          description: "When the root or the intermediate expires, all new mesh connections fail."
          action: "`rostra connect ca status` shows which certificate it is, and what to do."

      - alert: RostraCertificateExpires
        expr: >-
          consul_agent_tls_cert_expiry < 30 * 86400
          or (consul_mesh_proxy_leaf_expiry and consul_mesh_proxy_leaf_life_left < 0.1)
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "A certificate on {{ $labels.node }} expires in {{ $value | humanizeDuration }}"
          description: "The certificate of {{ or $labels.proxy `the node` }} should have been renewed automatically by now."
          action: "`journalctl -u rostra` shows the reason. Often the host cannot reach a server, or its clock is wrong."

      - alert: RostraCheckFlaps
        expr: increase(consul_check_changes[30m]) > 6
        labels: {severity: warning}
        annotations:
          summary: "Check {{ $labels.check }} on {{ $labels.node }} is flapping"
          description: "Its status changed {{ $value | humanize }} times in 30 minutes. Each change moves traffic, unless flap damping excludes the instance."
          action: "Fix the service, or set the check's `failures_before_critical` and `success_before_passing`."

      - alert: RostraProxyWithoutConfiguration
        expr: consul_mesh_proxy_configured == 0
        for: 3m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.proxy }} on {{ $labels.node }} has no configuration"
          description: "It carries no traffic, because it has no certificate or is not running."
          action: "`journalctl -u rostra` shows what is missing. Often the service's token lacks service:write."

      - alert: RostraProxyHasProblems
        expr: consul_mesh_proxy_problems > 0
        for: 3m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.proxy }} on {{ $labels.node }} is not running as configured"
          description: "For example, Envoy is missing, part of the configuration cannot be applied, or a token lacks a permission."
          action: "Run `rostra proxy status` on that host to see the reason."

      - alert: RostraJwtKeysUnavailable
        expr: consul_mesh_proxy_jwks_failing > 0
        for: 3m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.proxy }} on {{ $labels.node }} cannot fetch the keys of the jwt-provider {{ $labels.provider }}"
          description: "The last keys stay in use, even if the provider has withdrawn them. JWTs with newer keys are refused."
          action: "Run `rostra proxy status` on that host to see the cause. Changing the provider's URI or TrustedCA discards its keys."

      - alert: RostraGatewayCertificateEnds
        expr: consul_mesh_gateway_cert_expiry < 14 * 86400
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Certificate {{ $labels.certificate }} of gateway {{ $labels.proxy }} expires within 14 days"
          description: "After it expires, clients no longer trust the gateway."
          action: "Write the configuration entry with a new certificate, or move new files over the existing ones."

      - alert: RostraCatalogBehind
        expr: consul_sync_failing_seconds > 0 or consul_sync_refused > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.node }} cannot sync its services to the catalog"
          description: "Its new services cannot be discovered, or its removed services are still listed."
          action: "`journalctl -u rostra` shows the servers' reason. Often a token lacks service:write."

      - alert: RostraLeafNotRenewed
        expr: consul_leaf_certs_failing > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.node }} cannot get {{ $value }} leaf certificates"
          description: "A service is cut off from the mesh when its leaf certificate expires."
          action: "On that host, /v1/agent/metrics/certificates shows when they expire, and `journalctl -u rostra` shows the reason."

      - alert: RostraProxySilent
        expr: rostra_proxy_up == 0
        for: 3m
        labels: {severity: warning}
        annotations:
          summary: "Proxy {{ $labels.rostra_process }} on {{ $labels.node }} does not respond"
          description: "It has stopped or hangs, or its version is older than the agent's."
          action: "On that host, run `rostra proxy status` and `systemctl status rostra-proxies`."

      - alert: RostraLedgerIncomplete
        expr: increase(rostra_ledger_dropped_total[1h]) > 0 or increase(rostra_ledger_damaged_total[1h]) > 0
        labels: {severity: warning}
        annotations:
          summary: "The flow log on {{ $labels.node }} is incomplete"
          description: "Traffic is not affected, but `rostra intention simulate` and `suggest` may miss a caller."
          action: "Check `journalctl -u rostra` for a damaged file or a full disk. docs/reference/telemetry.md lists the limits."

      - alert: RostraTelemetryLost
        expr: rate(consul_telemetry_failures[5m]) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.node }} cannot deliver its telemetry"
          description: "A collector is unreachable or too slow. Requests are not delayed."
          action: "`journalctl -u rostra` shows the address and the error, once a minute."

  - name: rostra-traffic
    rules:
      - alert: RostraCallsFail
        expr: >-
          sum by (dc, source, destination) (rate(rostra_mesh_requests_total{reporter="source",class=~"5xx|failed"}[5m]))
          / (sum by (dc, source, destination) (rate(rostra_mesh_requests_total{reporter="source"}[5m])) > 0.1) > 0.05
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value | humanizePercentage }} of the requests from {{ $labels.source }} to {{ $labels.destination }} fail"
          description: "They get a 5xx status or no response, after all retries."
          action: "`rostra mesh routes -src {{ $labels.source }} -dst {{ $labels.destination }}` shows the failing routes."

      - alert: RostraCallsDenied
        expr: sum by (dc, source, destination) (rate(rostra_mesh_requests_total{reporter="destination",decision="denied"}[5m])) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.destination }} keeps denying {{ $labels.source }}"
          description: "Either an intention is missing, or the caller should not be calling this service."
          action: "`rostra mesh edges -denied -dst {{ $labels.destination }}` shows the rule that denies it."
