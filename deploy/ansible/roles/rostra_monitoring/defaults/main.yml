---
rostra_monitoring_config: /etc/prometheus/prometheus.yml
rostra_monitoring_dir: /etc/prometheus/rostra
rostra_monitoring_user: prometheus
rostra_monitoring_service: prometheus
# The address of the agent on this host, and the cluster CA's certificates.
rostra_monitoring_agent: "127.0.0.1:{{ rostra_http_port | default(8500) }}"
rostra_monitoring_ca: "{{ rostra_data_dir | default('/var/lib/rostra') }}/tls/anchors.pem"
