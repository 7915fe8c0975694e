---
argument_specs:
  main:
    short_description: Installs and configures Rostra on a host
    description:
      - It starts nothing on a new host; C(rostra_server) and C(rostra_agent) do.
    options: &options
      rostra_wheelhouse:
        type: str
        description: The archive that C(make wheelhouse) builds, on the controller.
      rostra_package:
        type: str
        description: The Debian package that C(make deb) builds, on the controller; instead of the archive.
      rostra_envoy_package:
        type: str
        description: The Debian package that C(make envoy-deb) builds, on the controller.
      rostra_version:
        type: str
        description: What it is called below C(rostra_install_dir); read from the name of the archive or package.
      rostra_datacenter:
        type: str
        description: Name of the datacenter.
      rostra_node_name:
        type: str
        description: Name of the node.
      rostra_bind_address:
        type: str
        description: Address for other nodes, as IP.
      rostra_client_address:
        type: str
        description: Addresses for HTTP and DNS, with spaces between them.
      rostra_http_port:
        type: int
        description: Port of the HTTP API.
      rostra_dns_port:
        type: int
        description: Port for DNS.
      rostra_https_port:
        type: int
        description: Port of the HTTP API with TLS, for other hosts; 0 for none.
      rostra_services:
        type: list
        elements: dict
        description: Service definitions of this host.
      rostra_checks:
        type: list
        elements: dict
        description: Check definitions of this host.
      rostra_consul_api:
        type: str
        choices: ["", "1.8", "1.22"]
        description: Version of Consul that the agent answers as. Empty leaves it to the agent.
      rostra_consul_command:
        type: bool
        description: Whether to link /usr/local/bin/consul to Rostra.
      rostra_config:
        type: dict
        description: Other settings of the agent.
      rostra_user:
        type: str
        description: User of the agent and the server.
      rostra_group:
        type: str
        description: Its group.
      rostra_install_dir:
        type: path
        description: Where versions are installed.
      rostra_config_dir:
        type: path
        description: Where the configuration is.
      rostra_data_dir:
        type: path
        description: Where the state is.
      rostra_token_file:
        type: path
        description: On servers, the file with the token that may do everything.
      rostra_operator_host:
        type: str
        description: The server where plays make tokens.
      rostra_least_free_mb:
        type: int
        description: A host with less space for its state is refused.
      rostra_firewall:
        type: bool
        description: Whether nftables lets nobody but the nodes reach the ports of the cluster.
      rostra_backup_dir:
        type: path
        description: Where snapshots are, on servers.
      rostra_backup_retain:
        type: int
        description: How many stay there.
      rostra_backup_on_calendar:
        type: str
        description: When the timer saves one, as in systemd's OnCalendar.
      rostra_backup_token_file:
        type: path
        description: The file with the timer's own token.
      rostra_backup_fetch_to:
        type: path
        description: A directory on the controller that gets a copy of what C(backup.yml) saves.
      rostra_snapshot:
        type: str
        description: What C(restore.yml) restores, a name in C(rostra_backup_dir) or a file on the controller.
      rostra_restore:
        type: bool
        description: Whether C(restore.yml) restores, or only shows what would change.
      rostra_restore_keep:
        type: str
        description: Parts of the present state that a restore leaves.
      rostra_lost:
        type: list
        elements: str
        description: Servers that cannot be reached, and that C(recover.yml) may give up.
      rostra_config_entries:
        type: list
        elements: dict
        description: The configuration entries of the mesh.
      rostra_intentions:
        type: list
        elements: dict
        description: Which services may connect.
      rostra_policies:
        type: dict
        description: ACL policies, each by its name with its rules.
      rostra_kv:
        type: dict
        description: Keys with their values.
      rostra_owner:
        type: str
        description: The mark of what plays write for the cluster.
      rostra_upgrade_hold:
        type: int
        description: Seconds for which the checks of an upgraded host have to pass, before the next host is touched.
      rostra_upgrade_timeout:
        type: int
        description: Seconds after which a check that still fails ends the upgrade.
      rostra_consul_address:
        type: str
        description: Where the Consul agent of this host listens.
      rostra_consul_unit:
        type: str
        description: Its unit.
      rostra_consul_token_file:
        type: path
        description: A file on this host with a token of Consul.
      rostra_takes_over:
        type: bool
        description: Whether C(migrate_from_consul.yml) ends with Consul stopped, and Rostra at its ports.
  server:
    short_description: Founds or joins a cluster as a server
    options: *options
  agent:
    short_description: Joins a cluster
    options: *options
