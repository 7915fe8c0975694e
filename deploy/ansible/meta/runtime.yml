---
requires_ansible: ">=2.17.0"
action_groups:
  rostra:
    - rostra_acl_bootstrap
    - rostra_acl_policy
    - rostra_acl_role
    - rostra_acl_token
    - rostra_config_entry
    - rostra_intention
    - rostra_kv
    - rostra_peering
    - rostra_service
    - rostra_snapshot
    - rostra_node
    - rostra_health_info
