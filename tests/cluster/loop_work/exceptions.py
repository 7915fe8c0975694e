"""The functions whose work in one step grows with the data. An entry also covers the functions that it calls."""

#: The growth ends at a limit that lies above the test's sizes.
LIMITED = {
    "server/state/config_entry.py:entry_row": "a destination has at most 2,048 intentions (SOURCES_MAX)",
    "mesh/entries.py:show": "an entry has at most VALUES_MAX values, or SOURCES_MAX intentions",
    "server/state/timeline.py:affected_services": "it reads at most 512 instances (NODE_INSTANCES_MAX)",
    "server/node/token_cache.py:TokenCache._drop_dependents": "beyond 4,096 objects, it drops all (DROPPED_MAX)",
    "dns/text.py:read_reply": "a DNS message has at most 64 KiB",
    "mesh/plan.py:Policy.__init__": "it reads the intentions of one destination and of *",
    "server/state/txn.py:Looks.outcome": "a transaction reads at most SHOWN_ROWS_MAX + SKIPPED_ROWS_MAX rows",
    "agent/api/txn.py:_answer": "a transaction returns at most 2,048 rows (SHOWN_ROWS_MAX)",
    "server/node/server_node.py:ServerNode._reset_after_replacement": "it reads at most 1,024 locks (PAST_HOLDS_KEPT)",
}

#: The growth has no limit. These are known defects.
UNSLICED = {
    "dns/resolver.py:Resolver.resolve": "the first query after a change plans the records of a whole service",
    "agent/api/agent/dns.py:_candidates": "the explanation of a DNS name makes the same plan",
    "agent/views/prepared_query.py:Definitions.__init__": "the agent indexes all prepared queries after one changes",
    "agent/proxycfg/snapshots.py:FollowedProxy._make": "the agent joins a proxy's converted endpoints in one step",
    "agent/proxycfg/snapshots.py:FollowedProxy._update_inputs": "it gathers those endpoints in the same step",
}
