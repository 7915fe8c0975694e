---
# One of the two: what `make wheelhouse` builds, or the Debian package of `make deb`. Hosts need no network but their own.
rostra_wheelhouse: ""
rostra_package: ""
rostra_version: >-
  {{ rostra_package | basename if rostra_package
  else rostra_wheelhouse | basename | regex_search('[0-9]+[.][0-9]+[.][0-9]+(?:[.]?[a-z]+[0-9]+)?') }}
# What `make envoy-deb` builds: for hosts with services that speak HTTP, with their callers, and with gateways.
rostra_envoy_package: ""

rostra_datacenter: dc1
rostra_node_name: "{{ inventory_hostname_short }}"
rostra_bind_address: "{{ ansible_host | default(inventory_hostname) }}"
rostra_client_address: 127.0.0.1
rostra_http_port: 8500
rostra_dns_port: 8600
# HTTPS for other hosts, at rostra_bind_address, as Prometheus needs it (8501). 0: none. The catalog names it `rostra-agent`.
rostra_https_port: 0

# Consul's service and check definitions, of this host. What is removed here is deregistered.
rostra_services: []
rostra_checks: []
# Which services may connect: [{source, destination, action, description, state}]. Of the cluster.
rostra_intentions: []
# Configuration entries, [{Kind, Name, ...}] as in docs/reference/config-entries.md. Of the cluster.
rostra_config_entries: []
# ACL policies, {name: rules}, and keys, {key: value}. Of the cluster.
rostra_policies: {}
rostra_kv: {}
# What plays write for the cluster is marked with it. Where it is in the variables no more, it is removed.
rostra_owner: rostra.rostra.site
# The version of Consul that agents answer as, "1.8" or "1.22": see docs/reference/consul-api.md. Empty: the agent's default.
rostra_consul_api: ""
# Whether /usr/local/bin/consul is a link to Rostra. Nomad and many scripts run the command by that name.
rostra_consul_command: false
# Any other settings of docs/reference/configuration.md, as in a JSON file.
rostra_config: {}

rostra_user: rostra
rostra_group: rostra
# Where versions are kept, also to go back to one. Packages: until `apt purge`.
rostra_install_dir: "{{ '/var/cache/rostra' if rostra_package else '/opt/rostra' }}"
rostra_config_dir: /etc/rostra.d
rostra_data_dir: /var/lib/rostra
# On servers, for root only: the token that may do everything.
rostra_token_file: /etc/rostra/management-token
# The server where plays make tokens. Another one, while this one is lost.
rostra_operator_host: "{{ groups['rostra_servers'] | first }}"
rostra_least_free_mb: 500
rostra_firewall: false # whether nftables lets nobody but the nodes reach the ports of the cluster

# Of upgrade.yml: for so many seconds a host's checks have to pass again, within so many. Check states survive a restart,
# so the first should be longer than their intervals.
rostra_upgrade_hold: 12
rostra_upgrade_timeout: 60

# Of migrate_from_consul.yml: the agent of Consul on this host, its unit, and a file on this host with a token of Consul.
rostra_consul_address: http://127.0.0.1:8500
rostra_consul_unit: consul.service
rostra_consul_token_file: ""
# Whether it ends with Consul stopped, and Rostra at its ports.
rostra_takes_over: false
# Of recover.yml: servers that cannot be reached, and never come back with their data.
rostra_lost: []

# Snapshots: where they are on the servers, how many stay, and when the timer of rostra_backup saves one.
rostra_backup_dir: /var/backups/rostra
rostra_backup_retain: 30
rostra_backup_on_calendar: hourly
rostra_backup_token_file: /etc/rostra/backup-token
# Of backup.yml: a directory on the controller that gets a copy.
rostra_backup_fetch_to: ""
# Of restore.yml: a name in rostra_backup_dir, or a file on the controller (./FILE). Else the newest of all servers.
rostra_snapshot: ""
rostra_restore: false # whether it restores, or only shows what would change
rostra_restore_keep: acl # parts of the present state that stay: acl, ca, operator
