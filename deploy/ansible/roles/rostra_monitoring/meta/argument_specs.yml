---
argument_specs:
  main:
    short_description: Configures Prometheus on this host to scrape all agents, with alerts
    description:
      - The host must run Prometheus 2.43 or later with Consul service discovery, which Debian's package lacks.
      - Set C(rostra_https_port) on all hosts, so that Prometheus can scrape their agents.
    options:
      rostra_monitoring_config:
        type: path
        default: /etc/prometheus/prometheus.yml
        description: The Prometheus configuration file, to which Rostra's files are added as includes.
      rostra_monitoring_dir:
        type: path
        default: /etc/prometheus/rostra
        description: Directory for Rostra's Prometheus files and the read-only token.
      rostra_monitoring_user:
        type: str
        default: prometheus
        description: The user and group of Prometheus.
      rostra_monitoring_service:
        type: str
        default: prometheus
        description: The unit of Prometheus.
      rostra_monitoring_agent:
        type: str
        description: HTTP address of the agent on this host.
      rostra_monitoring_ca:
        type: path
        description: File with the cluster CA's certificates.
