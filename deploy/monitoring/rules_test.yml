# promtool test rules rules_test.yml: what makes each alert fire, and that a healthy cluster has none.
rule_files: [rules.yml]
evaluation_interval: 1m

tests:
  # a healthy cluster has no alert
  - interval: 1m
    input_series:
      - {series: 'up{job="rostra",node="s1",dc="dc1"}', values: 1x90}
      - {series: 'consul_session_connected{node="s1",dc="dc1"}', values: 1x90}
      - {series: 'consul_session_connected{node="web-1",dc="dc1"}', values: 1x90}
      - {series: 'consul_server_isLeader{node="s1",dc="dc1"}', values: 1x90}
      - {series: 'consul_server_isLeader{node="s2",dc="dc1"}', values: 0x90}
      - {series: 'consul_server_raft_members{instance="s1",dc="dc1"}', values: 3x90}
      - {series: 'consul_autopilot_failure_tolerance{instance="s1",dc="dc1"}', values: 1x90}
      - {series: 'consul_autopilot_server_healthy{node="s1",server="s2"}', values: 1x90}
      - {series: 'consul_raft_state_candidate{node="s1",dc="dc1"}', values: 0x20 1x70}
      - {series: 'consul_version{node="s1",dc="dc1",version="0.2.0"}', values: 1x90}
      - {series: 'consul_server_counts_internal_errors{node="s1"}', values: 0x90}
      - {series: 'consul_server_bounds_processor{node="s1"}', values: 0.7x90}
      - {series: 'consul_host_disk_size{node="s1",path="/var/lib/rostra"}', values: 100x90}
      - {series: 'consul_host_disk_available{node="s1",path="/var/lib/rostra"}', values: 80-0.1x90}
      - {series: 'consul_agent_tls_cert_expiry{node="s1"}', values: 8000000-60x90}
      - {series: 'consul_mesh_proxy_leaf_expiry{node="web-1",proxy="web-sidecar-proxy"}', values: 200000-60x90}
      - {series: 'consul_mesh_proxy_configured{node="web-1",proxy="web-sidecar-proxy"}', values: 1x90}
      - {series: 'consul_check_changes{node="web-1",check="service:web"}', values: 0x60 1x10 2x20}
    promql_expr_test:
      - {expr: count(ALERTS), eval_time: 90m, exp_samples: []}

  # no server leads, and one of two server processes does not even answer
  - interval: 1m
    input_series:
      - {series: 'up{job="rostra"}', values: 1x2000}
      - {series: 'consul_session_connected{node="s1",dc="dc1"}', values: 0x10}
      - {series: 'consul_session_connected{node="s2",dc="dc1"}', values: 1x10}
      - {series: 'consul_server_isLeader{node="s2",dc="dc1"}', values: 1x2 0x8}
    promql_expr_test:
      - {expr: 'ALERTS{alertname="RostraNoLeader",alertstate="firing"}', eval_time: 2m, exp_samples: []}
      - expr: count by (alertname, dc, node) (ALERTS{alertstate="firing"})
        eval_time: 6m
        exp_samples:
          - {labels: '{alertname="RostraNoLeader",dc="dc1"}', value: 1}
          - {labels: '{alertname="RostraAgentAlone",dc="dc1",node="s1"}', value: 1}

  # a server of three is away; one of one is not at risk
  - interval: 1m
    input_series:
      - {series: 'up{job="rostra"}', values: 1x2000}
      - {series: 'consul_server_raft_members{instance="a",dc="dc1"}', values: 3x10}
      - {series: 'consul_autopilot_failure_tolerance{instance="a",dc="dc1"}', values: 0x10}
      - {series: 'consul_autopilot_server_healthy{server="s2"}', values: 0x10}
      - {series: 'consul_server_raft_members{instance="b",dc="dc2"}', values: 1x10}
      - {series: 'consul_autopilot_failure_tolerance{instance="b",dc="dc2"}', values: 0x10}
    promql_expr_test:
      - expr: count by (alertname, dc, server) (ALERTS{alertstate="firing"})
        eval_time: 5m
        exp_samples:
          - {labels: '{alertname="RostraQuorumAtRisk",dc="dc1"}', value: 1}
          - {labels: '{alertname="RostraServerUnhealthy",server="s2"}', value: 1}

  # elections, slow writes, a defect, and two bounds of one server
  - interval: 1m
    input_series:
      - {series: 'up{job="rostra"}', values: 1x2000}
      - {series: 'consul_raft_state_candidate{node="s1",dc="dc1"}', values: 0+1x30}
      - {series: 'consul_server_raft_commit_bucket{node="s1",dc="dc1",le="0.2"}', values: 0+90x30}
      - {series: 'consul_server_raft_commit_bucket{node="s1",dc="dc1",le="0.5"}', values: 0+100x30}
      - {series: 'consul_server_raft_commit_bucket{node="s1",dc="dc1",le="+Inf"}', values: 0+100x30}
      - {series: 'consul_server_counts_internal_errors{node="s1",dc="dc1"}', values: 0x10 1x20}
      - {series: 'consul_parts_failing{node="s1",dc="dc1"}', values: 0x10 1x20}
      - {series: 'consul_server_bounds_memory{node="s1",dc="dc1"}', values: 0.85x30}
      - {series: 'consul_server_bounds_processor{node="s1",dc="dc1"}', values: 0.9x30}
    promql_expr_test:
      - expr: count by (alertname, node) (ALERTS{alertstate="firing"})
        eval_time: 25m
        exp_samples:
          - {labels: '{alertname="RostraElections"}', value: 1}
          - {labels: '{alertname="RostraWritesSlow",node="s1"}', value: 1}
          - {labels: '{alertname="RostraDefect",node="s1"}', value: 1}
          - {labels: '{alertname="RostraPartFailing",node="s1"}', value: 1}
          - {labels: '{alertname="RostraServerNearBound",node="s1"}', value: 1}

  # an upgrade that nobody finished
  - interval: 1m
    input_series:
      - {series: 'up{job="rostra"}', values: 1x2000}
      - {series: 'consul_version{node="s1",dc="dc1",version="0.2.0"}', values: 1x1600}
      - {series: 'consul_version{node="s2",dc="dc1",version="0.3.0"}', values: 1x1600}
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 23h, exp_samples: []}
      - {expr: 'count by (alertname) (ALERTS{alertstate="firing"})', eval_time: 25h, exp_samples: [{labels: '{alertname="RostraVersionsDiffer"}', value: 1}]}

  # troubles of a host
  - interval: 1m
    input_series:
      - {series: 'up{job="rostra",node="gone"}', values: 0x60}
      - {series: 'up{job="other",node="else"}', values: 0x60}
      - {series: 'consul_host_disk_size{node="small",path="/d"}', values: 100x60}
      - {series: 'consul_host_disk_available{node="small",path="/d"}', values: 9x60}
      - {series: 'consul_host_disk_size{node="filling",path="/d"}', values: 100x60}
      - {series: 'consul_host_disk_available{node="filling",path="/d"}', values: 39-0.1x60}
      - {series: 'consul_agent_tls_cert_expiry{node="old"}', values: 2000000-60x60}
      - {series: 'consul_mesh_proxy_leaf_expiry{node="old",proxy="web-sidecar-proxy"}', values: 9000-60x60}
      - {series: 'consul_mesh_proxy_leaf_life_left{node="old",proxy="web-sidecar-proxy"}', values: 0.03x60}
      - {series: 'consul_mesh_active_signing_ca_life_left{node="old"}', values: 0.05x60}
      - {series: 'consul_mesh_proxy_configured{node="web-1",proxy="web-sidecar-proxy"}', values: 0x60}
      - {series: 'consul_mesh_proxy_problems{node="web-1",proxy="edge"}', values: 1x60}
      - {series: 'consul_mesh_gateway_cert_expiry{node="web-1",proxy="edge"}', values: 86400x60}
      - {series: 'consul_mesh_proxy_jwks_failing{node="web-1",proxy="edge",provider="sso"}', values: 1x60}
      - {series: 'consul_check_changes{node="web-1",check="service:web"}', values: 0+1x60}
    promql_expr_test:
      - expr: count by (alertname, node) (ALERTS{alertstate="firing"})
        eval_time: 50m
        exp_samples:
          - {labels: '{alertname="RostraAgentUnreachable",node="gone"}', value: 1}
          - {labels: '{alertname="RostraDiskFullSoon",node="small"}', value: 1}
          - {labels: '{alertname="RostraDiskFullSoon",node="filling"}', value: 1}
          - {labels: '{alertname="RostraCertificateExpires",node="old"}', value: 2}
          - {labels: '{alertname="RostraMeshCaAges",node="old"}', value: 1}
          - {labels: '{alertname="RostraMeshCaExpires",node="old"}', value: 1}
          - {labels: '{alertname="RostraProxyWithoutConfiguration",node="web-1"}', value: 1}
          - {labels: '{alertname="RostraProxyHasProblems",node="web-1"}', value: 1}
          - {labels: '{alertname="RostraGatewayCertificateEnds",node="web-1"}', value: 1}
          - {labels: '{alertname="RostraJwtKeysUnavailable",node="web-1"}', value: 1}
          - {labels: '{alertname="RostraCheckFlaps",node="web-1"}', value: 1}

  # a hold between two scrapes is told, and one that lasts; an old one is not, nor a server that replays its log
  - interval: 1m
    input_series:
      - {series: 'up{job="rostra"}', values: 1x2000}
      - {series: 'consul_guard_trips{node="s1",dc="short"}', values: 0x45 1x14}
      - {series: 'consul_guard_held{node="s1",dc="long"}', values: 4x60}
      - {series: 'consul_guard_trips{node="s1",dc="old"}', values: 0x5 1x54}
      - {series: 'consul_guard_trips{node="s2",dc="old"}', values: 0x5 1x40 0 1x12}
      - {series: 'consul_guard_held{node="s1",dc="old"}', values: 0x60}
    promql_expr_test:
      - expr: count by (alertname, dc) (ALERTS{alertstate="firing"})
        eval_time: 50m
        exp_samples:
          - {labels: '{alertname="RostraGuardHolds",dc="short"}', value: 1}
          - {labels: '{alertname="RostraGuardHolds",dc="long"}', value: 1}

  # lasting trouble in the mesh is told; a rare failure, a single denial and an old loss are not
  - interval: 1m
    input_series:
      - {series: 'up{job="rostra"}', values: 1x2000}
      - {series: 'rostra_mesh_requests_total{source="web",reporter="source",class="2xx"}', values: 0+90x60}
      - {series: 'rostra_mesh_requests_total{source="web",reporter="source",class="5xx"}', values: 0+10x60}
      - {series: 'rostra_mesh_requests_total{source="fine",reporter="source",class="2xx"}', values: 0+99x60}
      - {series: 'rostra_mesh_requests_total{source="fine",reporter="source",class="5xx"}', values: 0+1x60}
      - {series: 'rostra_mesh_requests_total{source="cron",reporter="destination",decision="denied"}', values: 0+1x60}
      - {series: 'rostra_mesh_requests_total{source="fine",reporter="destination",decision="denied"}', values: 0x47 1x12}
      - {series: 'consul_sync_refused{node="a"}', values: 1x60}
      - {series: 'consul_sync_refused{node="fine"}', values: 0x60}
      - {series: 'consul_leaf_certs_failing{node="a"}', values: 1x60}
      - {series: 'consul_leaf_certs_failing{node="fine"}', values: 0x60}
      - {series: 'rostra_proxy_up{node="a"}', values: 0x60}
      - {series: 'rostra_proxy_up{node="fine"}', values: 1x60}
      - {series: 'rostra_ledger_damaged_total{node="a"}', values: 0x30 1x30}
      - {series: 'rostra_ledger_damaged_total{node="fine"}', values: 1x60}
      - {series: 'consul_telemetry_failures{node="a"}', values: 0+6x60}
      - {series: 'consul_telemetry_failures{node="fine"}', values: 6x60}
    promql_expr_test:
      - expr: count by (alertname, node, source) (ALERTS{alertstate="firing"})
        eval_time: 50m
        exp_samples:
          - {labels: '{alertname="RostraCallsFail",source="web"}', value: 1}
          - {labels: '{alertname="RostraCallsDenied",source="cron"}', value: 1}
          - {labels: '{alertname="RostraCatalogBehind",node="a"}', value: 1}
          - {labels: '{alertname="RostraLeafNotRenewed",node="a"}', value: 1}
          - {labels: '{alertname="RostraProxySilent",node="a"}', value: 1}
          - {labels: '{alertname="RostraLedgerIncomplete",node="a"}', value: 1}
          - {labels: '{alertname="RostraTelemetryLost",node="a"}', value: 1}

  # a link is down only if no server has a connection; a waiting or conflicting link has its own alert
  - interval: 1m
    input_series:
      - {series: 'up{job="rostra"}', values: 1x2000}
      - {series: 'consul_link_up{dc="dc1",node="s1",datacenter="fine"}', values: 1x20}
      - {series: 'consul_link_up{dc="dc1",node="s2",datacenter="fine"}', values: 0x20}
      - {series: 'consul_link_up{dc="dc1",node="s1",datacenter="brief"}', values: 1x18 0x1}
      - {series: 'consul_link_up{dc="dc1",node="s1",datacenter="down"}', values: 0x20}
      - {series: 'consul_link_waiting{dc="dc1",node="s1",datacenter="down"}', values: 0x20}
      - {series: 'consul_link_conflict{dc="dc1",node="s1",datacenter="down"}', values: 0x20}
      - {series: 'consul_link_up{dc="dc1",node="s1",datacenter="new"}', values: 0x20}
      - {series: 'consul_link_waiting{dc="dc1",node="s1",datacenter="new"}', values: 1x20}
      - {series: 'consul_link_conflict{dc="dc1",node="s1",datacenter="new"}', values: 0x20}
      - {series: 'consul_link_up{dc="dc1",node="s1",datacenter="rival"}', values: 0x20}
      - {series: 'consul_link_waiting{dc="dc1",node="s1",datacenter="rival"}', values: 0x20}
      - {series: 'consul_link_conflict{dc="dc1",node="s1",datacenter="rival"}', values: 1x20}
    promql_expr_test:
      - expr: count by (alertname, datacenter) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples:
          - {labels: '{alertname="RostraLinkDown",datacenter="down"}', value: 1}
          - {labels: '{alertname="RostraLinkWaiting",datacenter="new"}', value: 1}
          - {labels: '{alertname="RostraTwoPrimaries",datacenter="rival"}', value: 1}

  # a site without a healthy gateway alerts only once
  - interval: 1m
    input_series:
      - {series: 'up{job="rostra"}', values: 1x2000}
      - {series: 'consul_link_gateways{dc="dc1",datacenter="fine"}', values: 2x10}
      - {series: 'consul_link_gateways_healthy{dc="dc1",datacenter="fine"}', values: 2x10}
      - {series: 'consul_imports_withheld{dc="dc1",datacenter="fine"}', values: 0x10}
      - {series: 'consul_link_gateways{dc="dc1",datacenter="half"}', values: 2x10}
      - {series: 'consul_link_gateways_healthy{dc="dc1",datacenter="half"}', values: 1x10}
      - {series: 'consul_link_gateways{dc="dc1",datacenter="none"}', values: 2x10}
      - {series: 'consul_link_gateways_healthy{dc="dc1",datacenter="none"}', values: 0x10}
      - {series: 'consul_imports_withheld{dc="dc1",datacenter="large"}', values: 3x10}
      - {series: 'consul_link_degraded{dc="dc1",datacenter="fine"}', values: 0x10}
      - {series: 'consul_link_degraded{dc="dc1",datacenter="large"}', values: 1x10}
      - {series: 'consul_link_degraded{dc="dc1",datacenter="refused"}', values: 1x10}
    promql_expr_test:
      - expr: count by (alertname, datacenter) (ALERTS{alertstate="firing"})
        eval_time: 10m
        exp_samples:
          - {labels: '{alertname="RostraMeshGatewayDown",datacenter="half"}', value: 1}
          - {labels: '{alertname="RostraNoMeshGateway",datacenter="none"}', value: 1}
          - {labels: '{alertname="RostraImportOverQuota",datacenter="large"}', value: 1}
          - {labels: '{alertname="RostraLinkDegraded",datacenter="refused"}', value: 1}

  # stopped replication does not also alert as lag; local overrides alert after an hour
  - interval: 1m
    input_series:
      - {series: 'up{job="rostra"}', values: 1x2000}
      - {series: 'consul_replication_lag_seconds{dc="fine"}', values: 2x70}
      - {series: 'consul_replication_stopped{dc="fine"}', values: 0x70}
      - {series: 'consul_link_local_overrides{dc="fine",datacenter="fine"}', values: 0x40 1x30}
      - {series: 'consul_replication_lag_seconds{dc="slow"}', values: 0+60x70}
      - {series: 'consul_replication_stopped{dc="slow"}', values: 0x70}
      - {series: 'consul_link_local_overrides{dc="slow",datacenter="slow"}', values: 2x70}
      - {series: 'consul_link_local_overrides{dc="fine",datacenter="slow"}', values: 2x70}
      - {series: 'consul_replication_lag_seconds{dc="stopped"}', values: 0+60x70}
      - {series: 'consul_replication_stopped{dc="stopped"}', values: 1x70}
    promql_expr_test:
      - expr: count by (alertname, dc, datacenter) (ALERTS{alertstate="firing"})
        eval_time: 70m
        exp_samples:
          - {labels: '{alertname="RostraReplicationBehind",dc="slow"}', value: 1}
          - {labels: '{alertname="RostraLocalOverrides",datacenter="slow"}', value: 1}
          - {labels: '{alertname="RostraReplicationStopped",dc="stopped"}', value: 1}

  # Prometheus starts during an outage, and discovers the agents only after ten minutes
  - interval: 1m
    input_series:
      - {series: 'up{job="rostra"}', values: _x10 1x5}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 5m
        exp_samples: [{labels: '{alertname="RostraNoTargets"}', value: 1}]
      - {expr: ALERTS, eval_time: 12m, exp_samples: []}

  # without offline_start.mesh, a healthy host's leaf may have only seven hours left, which matters only in an outage
  - interval: 1m
    input_series:
      - {series: 'up{job="rostra"}', values: 1x10}
      - {series: 'consul_offline_active{instance="healthy"}', values: 0x10}
      - {series: 'consul_offline_remaining_seconds{instance="healthy",part="mesh"}', values: 26000-60x10}
      - {series: 'consul_offline_active{instance="cut-off"}', values: 1x10}
      - {series: 'consul_offline_remaining_seconds{instance="cut-off",part="mesh"}', values: 26000-60x10}
      - {series: 'consul_offline_remaining_seconds{instance="cut-off",part="dns"}', values: 400000-60x10}
    promql_expr_test:
      - expr: count by (alertname, instance, part) (ALERTS{alertstate="firing"})
        eval_time: 10m
        exp_samples: [{labels: '{alertname="RostraOfflineTimeLow",instance="cut-off",part="mesh"}', value: 1}]
