---
argument_specs:
  main:
    short_description: Installs and configures Rostra on a host
    description:
      - It does not start Rostra on a new host. The roles C(rostra_server) and C(rostra_agent) do.
    options: &options
      rostra_wheelhouse:
        type: str
        description: The archive that C(make wheelhouse) builds, on the controller, or a pattern that matches one for each architecture.
      rostra_envoy:
        type: bool
        description: Whether to install Envoy from the archive, which C(make wheelhouse ENVOY=1) must have built.
      rostra_clouds:
        type: list
        elements: str
        choices: [aws, azure, gce]
        description: The clouds whose SDK the host gets, from the archive or from the packages beside C(rostra_package).
      rostra_package:
        type: str
        description: The Debian package that C(make deb) builds, on the controller; instead of the archive.
      rostra_envoy_package:
        type: str
        description: The Debian package that C(make envoy-deb) builds, on the controller.
      rostra_version:
        type: str
        description: Name of this version in C(rostra_install_dir). By default it is the package's file name, or the version and revision in the archive's.
      rostra_datacenter:
        type: str
        description: Name of the datacenter.
      rostra_datacenters:
        type: list
        elements: str
        description: Names of all sites, if the inventory has several.
      rostra_primary_datacenter:
        type: str
        description: The site that the others follow. By default it is the first of C(rostra_datacenters).
      rostra_outbound_only_datacenters:
        type: list
        elements: str
        description: Sites whose servers accept no connections from other sites.
      rostra_wan_address:
        type: str
        description: IP address of this host as other sites see it.
      rostra_mesh_gateway:
        type: bool
        description: Whether this host runs a mesh gateway.
      rostra_mesh_gateway_port:
        type: int
        description: Port of the mesh gateway.
      rostra_mesh_gateway_wan_address:
        type: str
        description: Address at which other sites reach the mesh gateway.
      rostra_mesh_gateway_wan_port:
        type: int
        description: Port at which other sites reach the mesh gateway.
      rostra_mesh_gateway_dials_out:
        type: bool
        description: Whether the mesh gateway opens tunnels to other sites, instead of accepting their connections.
      rostra_peerings:
        type: list
        elements: dict
        description: The peers of this site.
        options:
          name: {type: str, required: true, description: The name of the peer at this site.}
          token_to: {type: str, description: File on the controller that receives a peering token for the peer.}
          token_from: {type: str, description: File on the controller with the peer's peering token.}
          addresses: {type: list, elements: str, description: Addresses at which the peer reaches this site.}
          state: {type: str, choices: [present, absent], description: Whether the peering exists.}
      rostra_exports:
        type: dict
        description: The peers to which each service of this site is exported.
      rostra_peer_intentions:
        type: list
        elements: dict
        description: Intentions of this site for callers from other sites.
        options: &intention
          source: {type: raw, required: true, description: "The calling service, a list of services, or *."}
          destination: {type: raw, required: true, description: "The called service, a list of services, or *."}
          action: {type: str, choices: [allow, deny], description: The default is allow.}
          description: {type: str, description: Why the intention exists.}
          state: {type: str, choices: [present, absent], description: The default is present.}
      rostra_node_name:
        type: str
        description: Name of the node.
      rostra_bind_address:
        type: str
        description: IP address at which other nodes reach this one.
      rostra_client_address:
        type: str
        description: Listen addresses for HTTP and DNS, separated by spaces.
      rostra_http_port:
        type: int
        description: Port of the HTTP API.
      rostra_dns_port:
        type: int
        description: Port for DNS.
      rostra_https_port:
        type: int
        description: HTTPS port for other hosts. 0 disables it.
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
        description: Version of Consul that the agent answers as. Empty uses the agent's default.
      rostra_consul_command:
        type: bool
        description: Whether to link /usr/local/bin/consul to Rostra.
      rostra_offline_mesh:
        type: bool
        description: Whether proxies start from disk while no server responds. If unset, true on a new host and unchanged on any other.
      rostra_offline_http:
        type: bool
        description: Whether default reads are answered from disk while no server responds. If unset, true only on a new host.
      rostra_offline_key_prefixes:
        type: list
        elements: str
        description: Trees of keys that each host stores for reads while no server responds.
      rostra_leaf_cert_ttl:
        type: str
        description: Lifetime of the mesh's leaf certificates, such as 120h. Empty leaves it unchanged.
      rostra_config:
        type: dict
        description: Other settings of the agent.
      rostra_user:
        type: str
        description: User of the agent and the server.
      rostra_group:
        type: str
        description: Group of the agent and the server.
      rostra_install_dir:
        type: path
        description: Directory for the installed versions.
      rostra_config_dir:
        type: path
        description: Configuration directory.
      rostra_data_dir:
        type: path
        description: Data directory.
      rostra_token_file:
        type: path
        description: File that holds the management token, on servers.
      rostra_operator_host:
        type: str
        description: The server on which the plays create tokens and run cluster operations.
      rostra_batch_percent:
        type: int
        description: The largest share of the client agents that a rolling play takes at once. A batch has at most half of a service's hosts.
      rostra_least_free_mb:
        type: int
        description: Minimum free space for the data directory, in MB.
      rostra_firewall:
        type: bool
        description: Whether to restrict the cluster's ports to its nodes with nftables.
      rostra_firewalld:
        type: bool
        description: Whether to open the cluster's ports in firewalld, if it runs. By default only new hosts do.
      rostra_firewalld_zone:
        type: str
        description: The zone in which to open them. By default it is that of the interface with C(rostra_bind_address).
      rostra_backup_dir:
        type: path
        description: Directory for snapshots, on servers.
      rostra_backup_retain:
        type: int
        description: Number of snapshots to keep on each server.
      rostra_backup_on_calendar:
        type: str
        description: Backup schedule, in the format of systemd's OnCalendar.
      rostra_backup_command:
        type: str
        description: Shell command that the backup timer runs after each save, with the snapshot as its standard input.
      rostra_backup_token_file:
        type: path
        description: File that holds the backup timer's token.
      rostra_backup_fetch_to:
        type: path
        description: Directory on the controller to which C(backup.yml) copies the snapshot.
      rostra_block_source:
        type: raw
        description: Service whose calls C(block.yml) denies on all hosts, a list of services, or C(*).
      rostra_block_destination:
        type: raw
        description: Service that C(rostra_block_source) may not call, a list of services, or C(*).
      rostra_block_state:
        type: str
        choices: [present, absent]
        description: Whether C(block.yml) sets or removes the deny.
      rostra_snapshot:
        type: str
        description: Snapshot that C(restore.yml) restores, as a name in C(rostra_backup_dir) or a file on the controller.
      rostra_restore:
        type: bool
        description: Whether C(restore.yml) restores, or only shows what would change.
      rostra_restore_force:
        type: bool
        description: Whether C(restore.yml) may bring back deleted tokens, or earlier versions of tokens, roles and policies.
      rostra_restore_keep:
        type: str
        description: Parts of the current state that a restore keeps.
      rostra_rebuild_force:
        type: bool
        description: Whether C(rebuild.yml) rebuilds although a linked site has newer data, or a client a newer deny.
      rostra_rebuild_preview:
        type: bool
        description: Whether C(rebuild.yml) only lists the denies and services that the snapshot lacks.
      rostra_lost:
        type: list
        elements: str
        description: Unreachable servers that C(recover.yml) may treat as permanently lost.
      rostra_config_entries:
        type: list
        elements: dict
        description: The configuration entries of the mesh.
      rostra_intentions:
        type: list
        elements: dict
        description: Intentions, which decide which services may connect.
        options: *intention
      rostra_policies:
        type: dict
        description: ACL policies, as a map from name to rules.
      rostra_kv:
        type: dict
        description: Keys with their values.
      rostra_history_prefixes:
        type: list
        elements: str
        description: Key prefixes that keep their earlier versions.
      rostra_restart_all:
        type: bool
        description: Whether the play C(restart) also restarts hosts on which no setting awaits a restart.
      rostra_restart_proxies:
        type: bool
        description: Whether the play C(restart) also restarts C(rostra-proxies.service) if that is due.
      rostra_drain_seconds:
        type: int
        description: How long a node is in maintenance mode before its proxies restart. 0 skips maintenance mode.
      rostra_owner:
        type: str
        description: Owner label of the cluster-wide objects that the plays write.
      rostra_max_feature_level:
        type: int
        description: Feature level to hold, so that an upgrade can be rolled back. 0 holds none.
      rostra_upgrade_hold:
        type: int
        description: Seconds for which an upgraded host's checks must pass before the next host is upgraded.
      rostra_upgrade_timeout:
        type: int
        description: Seconds after which a failing check aborts the upgrade.
      rostra_consul_address:
        type: str
        description: HTTP address of the Consul agent on this host.
      rostra_consul_unit:
        type: str
        description: The systemd unit of the Consul agent.
      rostra_consul_config:
        type: list
        elements: path
        description: The configuration files and directories of Consul's agent, if they are not C(/etc/consul.d).
      rostra_consul_ca_file:
        type: path
        description: File on this host with the CA certificates of Consul's HTTPS API.
      rostra_consul_client_cert:
        type: path
        description: File on this host with a client certificate for Consul's HTTPS API.
      rostra_consul_client_key:
        type: path
        description: File on this host with the private key of that certificate.
      rostra_migration_step:
        type: str
        description: The step that the play C(migrate_live) runs.
      rostra_migration_flags:
        type: str
        description: Further flags of the command with which C(migrate_live) changes the phase, separated by spaces.
      rostra_consul_token:
        type: str
        description: Consul management token for C(migrate_live), which the hosts have only during a step.
      rostra_consul_cluster_addresses:
        type: list
        elements: str
        description: Addresses of Consul's HTTP API that every Rostra server can reach.
      rostra_consul_sidecar_units:
        type: dict
        description: The systemd units of this host's Consul sidecars, by service ID.
      rostra_accepts_differences:
        type: bool
        description: Whether to take over from a Consul agent whose settings or checks cannot all be carried over.
      rostra_consul_token_file:
        type: path
        description: File on this host that holds a Consul ACL token.
      rostra_takes_over:
        type: bool
        description: Whether C(migrate_from_consul.yml) stops Consul and moves Rostra to Consul's ports.
      rostra_recovery_key_dir:
        type: str
        description: The directory on the controller that receives a new recovery key. If empty, no key is created.
      rostra_replace_recovery_key:
        type: bool
        description: Whether C(site.yml) replaces the cluster's recovery key.
      rostra_recovery_key:
        type: str
        description: The file on the controller with the recovery key, for C(rebuild.yml).
  server:
    short_description: Bootstraps or joins a cluster as a server
    options: *options
  agent:
    short_description: Joins a cluster
    options: *options
