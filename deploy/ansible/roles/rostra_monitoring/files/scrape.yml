# Prometheus discovers all agents through the local one. Each agent also reports the metrics of its server and its proxies.
# Include this file with `scrape_config_files` (Prometheus 2.43 or later), and put `token` and `ca.pem` beside it.
# The token needs read permission on `agent_prefix ""`, `node_prefix ""` and `service_prefix ""`.
scrape_configs:
  - job_name: rostra
    scheme: https
    metrics_path: /v1/agent/metrics
    params: {format: [prometheus]}
    authorization: {credentials_file: token}
    tls_config: {ca_file: ca.pem}
    consul_sd_configs: &agents
      - server: 127.0.0.1:8500
        services: [rostra-agent]
        authorization: {credentials_file: token}
    relabel_configs: &named
      - {source_labels: [__meta_consul_node], target_label: node}
      - {source_labels: [__meta_consul_dc], target_label: dc}

  # All proxies of each host, under Envoy's names.
  - job_name: rostra-proxies
    scheme: https
    metrics_path: /v1/agent/metrics/proxies
    authorization: {credentials_file: token}
    tls_config: {ca_file: ca.pem}
    consul_sd_configs: *agents
    relabel_configs: *named
    metric_relabel_configs:
      # Envoy puts the names of routes and upstreams into the names of these.
      - {source_labels: [__name__], regex: "envoy_(http_rds|sds|listener_http_.+_default_default)_.+", action: drop}
      # Published dashboards ask for labels that Kubernetes would add.
      - {source_labels: [consul_source_service], target_label: app}
      - {source_labels: [consul_source_service], target_label: service}
      - {source_labels: [consul_upstream_service], target_label: destination_service}
      - {source_labels: [consul_source_namespace], target_label: namespace}
      - {source_labels: [consul_source_namespace], target_label: kubernetes_namespace}
      - {source_labels: [node, rostra_process], separator: /, target_label: pod}

  # Your services, if their definition names the port of their own metrics: `"meta": {"metrics_port": "9102"}`.
  - job_name: services
    consul_sd_configs:
      - server: 127.0.0.1:8500
        authorization: {credentials_file: token}
    relabel_configs:
      - {source_labels: [__meta_consul_service_metadata_metrics_port], regex: '\d+', action: keep}
      - {source_labels: [__meta_consul_service], regex: .+-sidecar-proxy, action: drop}
      - source_labels: [__address__, __meta_consul_service_metadata_metrics_port]
        regex: (.+):\d+;(\d+)
        replacement: $1:$2
        target_label: __address__
      - {source_labels: [__meta_consul_service_metadata_metrics_path], regex: (/.*), target_label: __metrics_path__}
      - {source_labels: [__meta_consul_node], target_label: node}
      - {source_labels: [__meta_consul_service], target_label: service}
      - {source_labels: [__meta_consul_dc], target_label: dc}
