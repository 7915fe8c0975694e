"""Builds the server process's metrics, as nested maps, for `/v1/agent/metrics` of the agent on its host.

The `consul` map has the metrics that Consul dashboards use, under Consul's names. Only the leader reports `autopilot`.
"""

import asyncio
import resource
import sys
import time

from rostra.runtime.observability import conditions, log_queue
from rostra.runtime.observability.metrics import Histogram, plain
from rostra.server.ca.rotation import lives
from rostra.server.members.autopilot import Autopilot
from rostra.server.node.server_node import ServerNode
from rostra.server.rpc.endpoint import Endpoint
from rostra.server.state.engine.rows import RootRow
from rostra.server.state.tables import Tables
from rostra.wire.errors import NoLeader

_GAUGES = ("raft.applied_index", "raft.last_index")
_COUNTERS = {"raft.apply": "proposals", "raft.state.candidate": "elections", "raft.state.leader": "leaderships"}


def measured(
    node: ServerNode,
    tables: Tables,
    endpoint: Endpoint,
    autopilot: Autopilot,
    steps: Histogram,
    resolving: Histogram,
    started_s: float,
) -> dict[str, object]:
    raft = node.raft.metrics() if node.raft is not None else {}
    usage = resource.getrusage(resource.RUSAGE_SELF)
    return {
        "is_leader": node.is_leader,
        "index": node.store.index,
        "raft": raft,
        "counts": {
            **node.counts,
            "watch_deltas": node.watches.deltas,
            **node.watches.counts,
            "internal_errors": conditions.defects(),
            "connections_rejected": endpoint.rejected,
            "connections_dropped": endpoint.dropped,
            "log_lines_dropped": sum(log_queue.dropped().values()),
        },
        "watches": len(node.watches),
        "answers_under_way": node.watches.answers.under_way,
        "connections": endpoint.connections,
        "bounds": endpoint.capacity.shares(),
        "steps": {
            "buckets": steps.by_bound(),
            "count": steps.count,
            "sum_ms": steps.total,
            "longest_ms": steps.high,
        },
        "rss_bytes": usage.ru_maxrss * 1024,
        "heap_objects": sys.getallocatedblocks(),
        "tasks": len(asyncio.all_tasks()),
        "uptime_s": time.monotonic() - started_s,
        "consul": {
            "gauges": _of_state(node, tables) | {name: raft[name.removeprefix("raft.")] for name in _GAUGES if raft},
            "counters": {name: raft[ours] for name, ours in _COUNTERS.items() if raft}
            | {"rpc.query": node.counts["reads"], "rpc.request": node.counts["reads"] + node.counts["writes"]}
            | {"raft.barrier": node.counts["barrier_rounds"], "guard.trips": tables.guard_trips.get("", 0)},
            "timers": {name: plain(one) for name, one in (node.timers | {"acl.ResolveToken": resolving}).items()},
            "conditions": {each.part: each.is_critical for each in conditions.current()},
            "by_kind": {"state.config_entries": {kind: len(keys) for kind, keys in tables.entries_of_kind.items()}},
        },
        "autopilot": _of_servers(autopilot),
    }


def _of_state(node: ServerNode, tables: Tables) -> dict[str, float]:
    active = next((root for root in tables.roots.rows.values() if root.active), None)
    return {
        "members.servers": tables.alive_members["server"],
        "members.clients": tables.alive_members["client"],
        "server.isLeader": int(node.is_leader),
        "rpc.queries_blocking": len(node.watches),
        "state.nodes": len(tables.nodes.rows),
        "state.services": len(tables.service_names),
        "state.service_instances": len(tables.services.rows),
        "state.kv_entries": len(tables.kv.rows),
        "guard.held": len(tables.held),
        "session_ttl.active": len(tables.sessions.rows),
        **(_of_ca(active, node.wall_ms()) if active is not None else {}),
    }


def _of_ca(active: RootRow, now_ms: int) -> dict[str, float]:
    found = {}
    chain = lives(active)
    for name, life in (("root", chain[0]), ("signing", chain[-1])):
        found[f"mesh.active-{name}-ca.expiry"] = (life.ends_ms - now_ms) / 1000
        found[f"mesh.active-{name}-ca.life_left"] = life.share_left(now_ms)
    return found


def _of_servers(autopilot: Autopilot) -> dict[str, object]:
    try:
        found = autopilot.health()
    except NoLeader:
        return {}
    servers = {
        one["name"]: {
            "healthy": one["healthy"],
            "lag": one["lag"],
            "lag_ms": one["lag_ms"],
            "last_contact_ms": one["last_contact_ms"],
        }
        for one in found["servers"]
    }
    return {"healthy": found["healthy"], "failure_tolerance": found["failure_tolerance"], "servers": servers}
