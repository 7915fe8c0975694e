---
# What follows from the inventory: nobody sets it.
# The agent's own socket. At its port anybody could listen while it is away, and would be sent tokens.
rostra_api: "unix://{{ rostra_data_dir }}/agent.sock"
# Where Ansible was started: what is relative on the controller is so to this, and not to the collection.
rostra_here: "{{ lookup('ansible.builtin.env', 'PWD') }}"
# What preflight.yml has seen. One look costs a tenth of ten tasks that each look at one file.
rostra_host: "{{ rostra_looked.host }}"
# This host's `archive`, `wheels` and `python`, or a `problem`.
rostra_choice: "{{ [rostra_here, rostra_wheelhouse] | path_join | rostra.rostra.rostra_wheelhouse(rostra_host, rostra_envoy | bool) }}"
rostra_needs_archive: "{{ rostra_host.needs_file and not rostra_is_packaged }}"
# For each need that rostra_host_info can report: why the controller cannot meet it, or "".
rostra_missing_files:
  needs_file: >-
    {{ ('' if [rostra_here, rostra_package] | path_join is file else 'rostra_package: ' ~ rostra_package ~ ' is not on the controller')
    if rostra_is_packaged else ([rostra_here, rostra_wheelhouse] | path_join | rostra.rostra.rostra_wheelhouse(none, false)).get('problem', '') }}
  needs_envoy_package: >-
    {{ '' if [rostra_here, rostra_envoy_package] | path_join is file else 'rostra_envoy_package: ' ~ rostra_envoy_package ~ ' is not on the controller' }}
# What the modules need to know about the installation.
rostra_installation:
  version: "{{ rostra_version | default('none', true) }}"
  is_packaged: "{{ rostra_is_packaged }}"
  envoy: "{{ rostra_envoy | bool and not rostra_is_packaged }}"
  consul_command: "{{ rostra_consul_command | bool }}"
  user: "{{ rostra_user }}"
  group: "{{ rostra_group }}"
  install_dir: "{{ rostra_install_dir }}"
  config_dir: "{{ rostra_config_dir }}"
  data_dir: "{{ rostra_data_dir }}"
  program: "{{ rostra_program }}"
  python: "{{ rostra_own_python }}"
  needrestart: "{{ lookup('ansible.builtin.file', 'needrestart/rostra.conf', rstrip=false) }}" # the package has the same file
# What module_utils/agent_config.py composes rostra.json from.
rostra_agent_config:
  settings: "{{ rostra_settings | combine(rostra_optional_settings | dict2items | selectattr('value') | items2dict) }}"
  switches: >- # one expression, because Ansible before 2.19 turns a bare none into text
    {{ {'mesh': none if rostra_offline_mesh is none else rostra_offline_mesh | bool,
    'http': none if rostra_offline_http is none else rostra_offline_http | bool} }}
  key_prefixes: "{{ rostra_offline_key_prefixes }}"
  kept_by_servers: >-
    {{ rostra_site_servers | map('extract', hostvars) | map(attribute='rostra_looked.host.kept_settings', default={}) | list
    if rostra_is_server else [] }}
  overrides: "{{ rostra_config }}"
rostra_settings: >-
  {{ {'node_name': rostra_node_name, 'datacenter': rostra_datacenter, 'data_dir': rostra_data_dir, 'bind_addr': rostra_bind_address,
  'client_addr': rostra_client_address, 'server': rostra_is_server, 'retry_join': rostra_server_addresses,
  'ports': {'http': rostra_http_port | int, 'dns': rostra_dns_port | int, 'https': rostra_https_port | int or -1},
  'addresses': {'https': rostra_bind_address}, 'acl': {'enabled': true, 'default_policy': 'deny', 'enable_token_persistence': true},
  'services': rostra_all_services, 'checks': rostra_checks} }}
rostra_optional_settings: >-
  {{ {'consul_api': rostra_consul_api | default('', true) | string, 'advertise_addr_wan': rostra_wan_address,
  'primary_datacenter': rostra_primary_datacenter if rostra_has_sites else ''} }}
rostra_server_addresses: >-
  {% set found = [] %}{% for host in rostra_site_servers %}{% set variables = hostvars[host] %}{%
  set _ = found.append(variables.rostra_bind_address | default(variables.ansible_host | default(host))) %}{% endfor %}{{ found }}
rostra_unit_texts: >-
  {{ dict(rostra_unit_files | zip(query('ansible.builtin.template', *(rostra_unit_files | map('regex_replace', '$', '.j2'))))) }}
# This host's request and result in tasks/ask_servers.yml.
rostra_own_request: >-
  {{ {'server': rostra_asked_server | default(rostra_operator_host), 'name': rostra_node_name | string} | combine(rostra_request | default({})) }}
rostra_answer: >-
  {{ rostra_site_answer.nodes[rostra_open_request.name] if 'nodes' in rostra_site_answer
  else {'error': rostra_open_request.server ~ (' cannot be reached: ' if rostra_site_answer is unreachable else ': ') ~ rostra_site_answer.msg} }}
rostra_site_answer: "{{ rostra_answers.results | selectattr('rostra_site_requests.0', 'eq', rostra_open_request.server) | first }}"
# Hosts join, and get new agent tokens, in batches. A batch is known by the position of its first host in the play.
rostra_batch_size: 100
rostra_batch_start: "{{ ansible_play_hosts_all.index(inventory_hostname) // rostra_batch_size * rostra_batch_size }}"
rostra_batch_hosts: "{{ ansible_play_hosts_all[rostra_batch | int : rostra_batch | int + rostra_batch_size] }}"
rostra_ports: >-
  {{ {'server': rostra_is_server, 'services': rostra_all_services,
  'ports': {'http': rostra_http_port, 'dns': rostra_dns_port, 'https': rostra_https_port}}
  | combine(rostra_config, recursive=true) | rostra.rostra.rostra_ports(rostra_config_entries, rostra_host.ephemeral_ports) }}
rostra_opens_ports: "{{ (rostra_host.is_new or rostra_host.has_opened_ports) if rostra_firewalld is none else rostra_firewalld | bool }}"
rostra_is_server: "{{ inventory_hostname in groups['rostra_servers'] }}"
rostra_all_services: >-
  {{ rostra_services + ([{'name': 'rostra-agent', 'port': rostra_https_port | int}] if rostra_https_port | int else [])
  + ([rostra_gateway_service] if rostra_mesh_gateway | bool else []) }}
rostra_gateway_service: >-
  {{ {'kind': 'mesh-gateway', 'name': 'mesh-gateway', 'port': rostra_mesh_gateway_port | int}
  | combine({'meta': {'dial-out': 'true'}} if rostra_mesh_gateway_dials_out | bool else {},
  {'tagged_addresses': {'wan': {'address': rostra_mesh_gateway_wan_address or rostra_bind_address, 'port': rostra_mesh_gateway_wan_port | int}}}) }}
rostra_units: "{{ ['rostra-server.service', 'rostra.service'] if rostra_is_server else ['rostra.service'] }}"
rostra_unit_files: "{{ rostra_units + ['rostra-proxies.service'] }}" # rostra.service wants it
rostra_is_packaged: "{{ rostra_package | length > 0 }}"
rostra_program: "{{ '/usr/bin/rostra' if rostra_is_packaged else rostra_install_dir ~ '/current/bin/rostra' }}"
rostra_own_python: "{{ '/usr/lib/rostra' if rostra_is_packaged else rostra_install_dir ~ '/current' }}/bin/python"
rostra_from_consul_file: "{{ rostra_config_dir }}/from-consul.json"
rostra_consul_access:
  - -from-token-file={{ rostra_consul_token_file }}
  - -from-ca-file={{ rostra_consul_ca_file }}
  - -from-client-cert={{ rostra_consul_client_cert }}
  - -from-client-key={{ rostra_consul_client_key }}
rostra_of_consul: "{{ ['-from=' ~ rostra_consul_address] + rostra_consul_access }}"
rostra_of_consul_host: >-
  {{ ['-out=' ~ rostra_from_consul_file] + rostra_of_consul + rostra_consul_config | map('regex_replace', '^', '-from-config=') | list }}
rostra_migrate_agent: >-
  {{ ['rostra', 'migrate', 'agent'] + rostra_of_consul_host + (['-force'] if rostra_accepts_differences | bool else []) }}
rostra_migrate_cluster: >-
  {{ ['rostra', 'migrate', 'cluster', '-token-file=' ~ rostra_token_file, '-record=' ~ rostra_config_dir ~ '/from-consul.record']
  + rostra_of_consul }}
# A live migration copies Consul's management token, so each host can use it for Rostra's agent too.
rostra_live_host_flags: ["-http-addr={{ rostra_api }}", "-token-file={{ rostra_consul_token_file }}"]
rostra_live_cluster_flags: ["-http-addr={{ rostra_api }}", "-token-file={{ rostra_token_file }}"]
rostra_live_token_file: /run/rostra-consul-token
rostra_live_consul_dir: "{{ rostra_consul_config | last | default('/etc/consul.d') }}"
rostra_live_preview: "{{ ['-preview'] if ansible_check_mode else [] }}"
# The subcommand of `rostra migrate` that each step runs on every host.
rostra_live_commands:
  follow: "{{ ['attach'] + rostra_of_consul_host }}"
  sidecars: [sidecar]
  front: "{{ ['front'] + rostra_of_consul_host }}"
  grpc: [grpc]
  own-ports: [own-ports, "-from-config={{ rostra_live_consul_dir }}"]
  finalize: >-
    {{ ['retire', '-stop=systemctl disable --now ' ~ rostra_consul_unit | quote] + rostra_of_consul_host
    + (['-force'] if rostra_accepts_differences | bool else []) }}
  undo-own-ports: [own-ports, -undo, "-from-config={{ rostra_live_consul_dir }}"]
  undo-grpc: [grpc, -undo]
  undo-front: [front, -undo]
  undo-sidecars: [sidecar, -undo]
  abandon: [attach, -undo]
rostra_live_command: "{{ ['rostra', 'migrate'] + rostra_live_commands[rostra_migration_step] + rostra_live_host_flags }}"
# Where a secret for this node lies between two tasks: in memory, and for root alone.
rostra_on_the_way: "/run/rostra-secret-{{ rostra_node_name }}"
# What a token of tasks/token.yml is called.
rostra_purpose: "{{ rostra_wanted.policy }} on {{ rostra_node_name }}"
# Description of the management tokens that rotate.yml creates, followed by the previous token's accessor ID.
# Later runs find these tokens by this text, so do not change it.
rostra_management_purpose: may do everything, for the plays of Ansible, after
# Whether upgrade.yml has something to do on this host.
rostra_is_due: >-
  {{ [rostra_proven.stat.lnk_target, rostra_current.stat.lnk_target] != [rostra_version, rostra_version]
  or (rostra_held.stat.exists and rostra_held.stat.checksum != ('level ' ~ rostra_max_feature_level | int) | hash('sha1')) }}
# Whether a play waits until the server of this host has a vote.
rostra_votes: "{{ rostra_is_server }}"
# The plays take these over as a whole. So each has to be theirs by its name: not /etc, or /var/backups.
rostra_own_path: rostra
rostra_directories:
  rostra_install_dir: "{{ rostra_install_dir }}"
  rostra_config_dir: "{{ rostra_config_dir }}"
  rostra_data_dir: "{{ rostra_data_dir }}"
  rostra_backup_dir: "{{ rostra_backup_dir }}"
  rostra_token_file: "{{ rostra_token_file | dirname }}"
# The problems of this host's proxies, from the last run of `rostra doctor`.
rostra_proxy_faults: >-
  {{ (rostra_examined.stdout | from_json).Findings | selectattr('Name', 'in', ['proxies', 'envoy']) | selectattr('Status', 'eq', 'fault')
  | map(attribute='Found') | list }}
# What an upgrade rewrites besides the program, and puts back where it fails.
rostra_rewritten: >-
  {{ [rostra_config_dir ~ '/rostra.json']
  + ([] if rostra_is_packaged else rostra_unit_files | map('regex_replace', '^', '/etc/systemd/system/') | list) }}
# All that the plays leave on a host, but for units, backups, the user and its group.
rostra_traces:
  - /usr/local/bin/rostra
  - /usr/bin/rostra
  - "{{ rostra_install_dir }}"
  - "{{ rostra_config_dir }}"
  - "{{ rostra_data_dir }}"
  - "{{ rostra_data_dir }}.before-recovery"
  - "{{ rostra_backup_token_file }}"
  - "{{ rostra_token_file }}"
  - /var/lib/systemd/timers/stamp-rostra-backup.timer
# The files of rebuild.yml, on the controller.
rostra_snapshot_path: "{{ [rostra_here, rostra_snapshot] | path_join }}"
rostra_recovery_key_path: "{{ [rostra_here, rostra_recovery_key] | path_join }}"
# Where a new recovery key stays on a server until the controller has it.
rostra_new_recovery_key: "{{ rostra_token_file | dirname }}/new-recovery.key"
# Sites. Without rostra_datacenters, the whole inventory is one site.
rostra_has_sites: "{{ rostra_datacenters | length > 0 }}"
rostra_is_follower: "{{ rostra_has_sites and rostra_datacenter != rostra_primary_datacenter }}"
# {datacenter: its servers}
rostra_servers_by_site: >-
  {% set found = {} %}{% for host in groups['rostra_servers'] | default([]) %}{%
  set _ = found.setdefault(hostvars[host].rostra_datacenter | default('dc1'), []).append(host) %}{% endfor %}{{ found }}
rostra_site_servers: "{{ rostra_servers_by_site.get(rostra_datacenter, []) if rostra_has_sites else groups['rostra_servers'] | default([]) }}"
rostra_primary_servers: "{{ rostra_servers_by_site.get(rostra_primary_datacenter, []) if rostra_has_sites else rostra_site_servers }}"
# The sites of the hosts in this play.
rostra_play_sites: "{{ ansible_play_hosts_all | map('extract', hostvars) | map(attribute='rostra_datacenter', default='dc1') | unique(true) | list }}"
# In a play on servers, the host that runs the tasks that are needed once per site.
# In check mode, a new host is not prepared and skips those tasks.
rostra_site_runner: >-
  {{ (rostra_site_batch | map('extract', hostvars) | selectattr('rostra_is_prepared', 'defined') | map(attribute='inventory_hostname') | list
  + rostra_site_batch + [inventory_hostname]) | first }}
rostra_site_batch: "{{ ansible_play_batch | select('in', rostra_site_servers) | list }}"
# {datacenter: its operator host}. A value that was given with -e applies only to the site of the server that it names.
rostra_operators: >-
  {% set found = {} %}{% for name, servers in rostra_servers_by_site.items() %}{%
  set chosen = hostvars[servers[0]].rostra_operator_host | default('') %}{%
  set reachable = servers | reject('in', rostra_down_servers | default([])) | list %}{%
  set _ = found.update({name: chosen if chosen in servers else (reachable + servers)[0]}) %}{% endfor %}{{ found }}
rostra_play_operators: "{{ rostra_play_sites | map('extract', rostra_operators) | list if rostra_has_sites else [rostra_operator_host] }}"
rostra_primary_host: "{{ rostra_operators[rostra_primary_datacenter] if rostra_is_follower else rostra_operator_host }}"
# The states of a link that both sites have agreed to.
rostra_linked_states: [establishing, active, failing, conflict]
rostra_link_token_file: "{{ rostra_config_dir }}/link-token.json"
rostra_dns_token_file: "{{ rostra_config_dir }}/dns-token"
