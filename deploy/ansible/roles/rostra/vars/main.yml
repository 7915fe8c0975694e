---
# Short names for values that depend on the state of a run. Nobody sets them. All that follows from the inventory alone is in
# `rostra_model`: see plugins/plugin_utils/model.py.
# The agent's own socket. At its port anybody could listen while it is away, and would be sent tokens.
rostra_api: "unix://{{ rostra_model.data_dir }}/agent.sock"
# For the templates in an inventory.
rostra_is_server: "{{ inventory_hostname in groups['rostra_servers'] }}"
# What inspect.yml has seen. One look costs a tenth of ten tasks that each look at one file.
rostra_host: "{{ rostra_looked.host }}"
# The model of the server whose cluster-wide variables apply, whether or not it is up.
rostra_site_model: "{{ hostvars[(rostra_fleet.writers | default({})).get(rostra_model.site, inventory_hostname)].rostra_model }}"
# What module_utils/agent_config.py composes rostra.json from.
rostra_agent_config: >-
  {{ rostra_model.agent_config | combine({'vault_values': rostra_model.vault_values, 'kept_by_servers': rostra_model.site_servers
  | map('extract', hostvars) | map(attribute='rostra_looked.host.kept_settings', default={}) | list if rostra_model.is_server else []}) }}
# This host's request and result in tasks/ask_servers.yml.
rostra_own_request: >-
  {{ {'server': rostra_asked_server | default(rostra_operator_host), 'name': rostra_model.node_name} | combine(rostra_request | default({})) }}
rostra_answer: >-
  {{ rostra_site_answer.nodes[rostra_open_request.name] if 'nodes' in rostra_site_answer
  else {'error': rostra_open_request.server ~ (' cannot be reached: ' if rostra_site_answer is unreachable else ': ') ~ rostra_site_answer.msg} }}
rostra_site_answer: "{{ rostra_answers.results | selectattr('rostra_site_requests.0', 'eq', rostra_open_request.server) | first }}"
# Hosts join, and get new agent tokens, in batches. A batch is known by the position of its first host in the play.
rostra_batch_size: 100
rostra_batch_start: "{{ ansible_play_hosts_all.index(inventory_hostname) // rostra_batch_size * rostra_batch_size }}"
rostra_batch_hosts: "{{ ansible_play_hosts_all[rostra_batch | int : rostra_batch | int + rostra_batch_size] }}"
# A live migration copies Consul's management token, so each host can use it for Rostra's agent too.
rostra_live_host_flags: ["-http-addr={{ rostra_api }}", "-token-file={{ rostra_model.consul_token_file }}"]
rostra_live_cluster_flags: ["-http-addr={{ rostra_api }}", "-token-file={{ rostra_model.token_file }}"]
rostra_live_token_file: /run/rostra-consul-token
rostra_live_preview: "{{ ['-preview'] if ansible_check_mode else [] }}"
rostra_live_command: "{{ ['rostra', 'migrate'] + rostra_model.live_commands[rostra_model.migration_step] + rostra_live_host_flags }}"
# Where a secret for this node lies between two tasks: in memory, and for root alone.
rostra_on_the_way: "/run/rostra-secret-{{ rostra_model.node_name }}"
# What a token of tasks/token.yml is called.
rostra_purpose: "{{ rostra_wanted.policy }} on {{ rostra_model.node_name }}"
# Description of the management tokens that rotate.yml creates, followed by the previous token's accessor ID.
# Later runs find these tokens by this text, so do not change it.
rostra_management_purpose: may do everything, for the plays of Ansible, after
# Whether upgrade.yml has something to do on this host.
rostra_is_due: >-
  {{ [rostra_proven.stat.lnk_target, rostra_current.stat.lnk_target] != [rostra_model.version, rostra_model.version]
  or (rostra_held.stat.exists and rostra_held.stat.checksum != ('level ' ~ rostra_model.max_feature_level) | hash('sha1')) }}
# Whether a play waits until the server of this host has a vote.
rostra_votes: "{{ rostra_model.is_server }}"
# The plays take their directories over as a whole. So each has to be theirs by its name: not /etc, or /var/backups.
rostra_own_path: rostra
# The problems of this host's proxies, from the last run of `rostra doctor`.
rostra_proxy_faults: >-
  {{ (rostra_examined.stdout | from_json).Findings | selectattr('Name', 'in', ['proxies', 'envoy']) | selectattr('Status', 'eq', 'fault')
  | map(attribute='Found') | list }}
# The number of snapshots to keep. See tasks/retention.yml.
rostra_retained: "{{ rostra_model.backup_retain if rostra_model.backup_retain is not none else rostra_scheduled.stdout or 30 }}"
# The files of rebuild.yml, on the controller.
rostra_snapshot_path: "{{ [rostra_model.here, rostra_model.snapshot] | path_join }}"
rostra_recovery_key_path: "{{ [rostra_model.here, rostra_model.recovery_key] | path_join }}"
# Where a new recovery key stays on a server until the controller has it.
rostra_new_recovery_key: "{{ rostra_model.token_file | dirname }}/new-recovery.key"
# The sites of the hosts in this play. Without rostra_datacenters, there is one with an empty name.
rostra_play_sites: >-
  {{ ansible_play_hosts_all | map('extract', hostvars) | map(attribute='rostra_datacenter', default='dc1') | map('string') | unique(true) | list
  if rostra_model.has_sites else [''] }}
# In a play on servers, the host that runs the tasks that are needed once per site.
# In check mode, a new host is not prepared and skips those tasks.
rostra_site_runner: >-
  {{ (rostra_site_batch | map('extract', hostvars) | selectattr('rostra_is_prepared', 'defined') | map(attribute='inventory_hostname') | list
  + rostra_site_batch + [inventory_hostname]) | first }}
rostra_site_batch: "{{ ansible_play_batch | select('in', rostra_model.site_servers) | list }}"
# {site: its operator host}. A value that was given with -e applies only to the site of the server that it names.
rostra_operators: >-
  {% set found = {} %}{% for name, servers in rostra_model.servers_by_site.items() %}{%
  set chosen = hostvars[servers[0]].rostra_operator_host | default('') if name else rostra_operator_host %}{%
  set reachable = servers | reject('in', rostra_down_servers | default([])) | list %}{%
  set _ = found.update({name: chosen if chosen in servers or not name else (reachable + servers)[0]}) %}{% endfor %}{{ found }}
rostra_play_operators: "{{ rostra_play_sites | map('extract', rostra_operators) | list }}"
rostra_primary_host: "{{ rostra_operators[rostra_model.primary_datacenter] if rostra_model.is_follower else rostra_operator_host }}"
# The states of a link that both sites have agreed to.
rostra_linked_states: [establishing, active, failing, conflict]
rostra_link_token_file: "{{ rostra_model.config_dir }}/link-token.json"
rostra_dns_token_file: "{{ rostra_model.config_dir }}/dns-token"
