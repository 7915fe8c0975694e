"""The functions whose work in one step grows with the data. An entry also covers the functions that it calls."""

_OF_A_PLAN = "the plan of an answer has at most 4,096 records (RECORDS_MAX)"

#: The growth ends at a limit that lies above the test's sizes.
LIMITED = {
    "server/state/mesh/config_entry.py:entry_row": "a destination has at most 2,048 intentions (SOURCES_MAX)",
    "mesh/entries.py:show": "an entry has at most VALUES_MAX values, or SOURCES_MAX intentions",
    "server/state/history/timeline.py:affected_services": "it reads at most 512 instances (NODE_INSTANCES_MAX)",
    "server/node/token_cache.py:TokenCache._drop_dependents": "beyond 4,096 objects, it drops all (DROPPED_MAX)",
    "dns/text.py:read_reply": "a DNS message has at most 64 KiB",
    "mesh/plan.py:Policy.__init__": "it reads the intentions of one destination and of *",
    "server/state/key_value/txn.py:Looks.outcome": "a transaction reads at most SHOWN_ROWS_MAX + SKIPPED_ROWS_MAX rows",
    "agent/api/txn.py:_answer": "a transaction returns at most 2,048 rows (SHOWN_ROWS_MAX)",
    "server/node/server_node.py:ServerNode._reset_after_replacement": "it reads at most 1,024 locks (PAST_HOLDS_KEPT)",
    "dns/resolver.py:Resolver._new_rotation": _OF_A_PLAN,
    "dns/resolver.py:Resolver._draw": _OF_A_PLAN,
    "dns/resolver.py:Resolver._resolve_aliases": _OF_A_PLAN,
    "dns/datacenters.py:_merged": _OF_A_PLAN,
    "agent/proxies/snapshots/proxy_configs.py:FollowedProxy._make": "ENDPOINTS_MAX allows 4,096 per upstream"
    ", and the intentions of one destination and of *",
}
