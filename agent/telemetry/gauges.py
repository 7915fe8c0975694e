"""Metrics that are computed only on demand, such as for `/v1/agent/metrics`.

They cover this host's checks, proxies and disk, and its server process, under the names that Consul dashboards use.
"""

import asyncio
import os
import time
from collections.abc import Mapping
from contextlib import suppress
from typing import Any

from rostra.agent.context import Agent
from rostra.agent.definitions.proxy_kinds import PROXIES
from rostra.agent.proxies.envoy.monitoring.health import (
    certificate_ends,
    gateway_snapshot,
    key_set_problems,
    leaf_of,
    problems_of,
)
from rostra.mesh.fields import Json
from rostra.runtime.concurrency.slices import each_in_slices
from rostra.runtime.observability import conditions, log_queue
from rostra.runtime.observability import log as logging
from rostra.runtime.observability.metrics import BUCKETS_S, Histogram, Metrics
from rostra.wire.errors import RostraError
from rostra.wire.methods import Method, NoArguments
from rostra.wire.methods.status import SERVER_METRICS

#: How long an endpoint about this agent waits for data from a server.
ASK_SERVERS_S = 1.0
#: The server process's metrics are cached for this long, however many clients scrape.
SERVER_METRICS_EVERY_S = 0.5
#: The server process's metrics that are counters. Everything nested under `counts` is one too.
COUNTERS = frozenset(
    """
    counts elections leaderships step_downs pre_votes transfers pauses read_rounds dropped_messages link_ups proposals
    batches snapshots_taken snapshots_sent snapshots_installed
    """.split()  # noqa: SIM905
)
#: Keys of the server process's metrics that have their own format: see `server/methods/metrics.py`.
APART = frozenset({"consul", "autopilot", "federation"})
#: Check statuses as the values that dashboards expect.
STATUSES = {"passing": 0, "warning": 1, "critical": 2}
_KINDS = {"Gauges": "gauge", "Counters": "counter", "Samples": "sample"}
#: The pause after each logged metric, which lets the event loop work and the log's queue drain.
_LOG_PAUSE_S = 0.001

log = logging.get("agent.metrics")


async def as_prometheus(agent: Agent) -> str:
    """Return all metrics of this host in the Prometheus text format."""
    of_mesh = await _flow_log_metrics(agent)
    own = await seen_now(agent)
    return await asyncio.to_thread(lambda: own.to_prometheus() + of_mesh.to_prometheus())


async def as_json(agent: Agent) -> Json:
    of_mesh = await _flow_log_metrics(agent)
    own = await seen_now(agent)
    found, more = await asyncio.to_thread(lambda: (own.to_json(), of_mesh.to_json()))
    return found | {kind: found[kind] + more[kind] for kind in ("Gauges", "Counters", "Samples")}


async def seen_now(agent: Agent) -> Metrics:
    """Return a copy of the agent's recorded metrics, plus the metrics of the host and its server process.

    The copy is safe to render in a worker thread.
    """
    config = agent.config
    stats = await server_stats(agent)
    found = Metrics(config.metrics_prefix, config.metrics_filter, config.metrics_filter_default)
    found.take("server", {name: stats[name] for name in stats if name not in APART}, counters=COUNTERS)
    measure_server_process(stats, agent.server_stats.timers, found)
    await measure_host(agent, found)
    _measure_conditions(stats, found)
    found.include(agent.metrics)
    return found


def _measure_conditions(stats: Json, found: Metrics) -> None:
    of_agent = {each.part: each.is_critical for each in conditions.current()}
    of_server = stats.get("consul", {}).get("conditions", {})
    for process, parts in (("agent", of_agent), ("server", of_server)):
        for part, is_critical in parts.items():
            status = "critical" if is_critical else "warning"
            found.gauge("part.status", STATUSES[status], {"process": process, "part": part})
    found.gauge("parts.failing", sum(of_agent.values()) + sum(of_server.values()))
    found.count("agent.internal_errors", conditions.defects())


async def server_stats(agent: Agent) -> Json:
    """Return the metrics of this host's server process, or {} on a client agent, which has no server process."""
    if agent.server_process is None and not (agent.config.server or agent.config.dev):
        return {}
    now = time.monotonic()
    stats = agent.server_stats
    if now - stats.asked_at >= SERVER_METRICS_EVERY_S:
        stats.numbers = await ask_servers(agent, SERVER_METRICS, {})
        stats.asked_at = now
    return stats.numbers


async def ask_servers[Reply](agent: Agent, method: Method[NoArguments, Reply], default: Reply) -> Reply:
    """Call an RPC method, and return `default` if the call fails.

    This is for HTTP endpoints that describe this agent, which must work while no server responds.
    """
    try:
        return await agent.servers.call(method, {}, timeout_s=ASK_SERVERS_S) or default
    except RostraError, TimeoutError:
        return default


async def measure_host(agent: Agent, found: Metrics) -> None:
    async for check in each_in_slices(list(agent.local.checks.values())):
        labels = {"check": check.row.id, "service": check.row.service_name}
        found.gauge("check.status", STATUSES.get(check.row.status, 2), labels)
        found.count("check.changes", check.changes, labels)
        if score := round(check.flaps.score(asyncio.get_running_loop().time()), 1):
            found.gauge("check.flap_score", score, labels)
    async for service in each_in_slices(list(agent.local.services.values())):
        if service.row.kind in PROXIES:
            labels = {"proxy": service.row.id}
            leaf = leaf_of(agent.envoys, service.row.id)
            found.gauge("mesh.proxy.problems", len(list(problems_of(agent.envoys, service.row.id))), labels)
            for name, problem in key_set_problems(agent.envoys, service.row.id).items():
                found.gauge("mesh.proxy.jwks.failing", int(bool(problem)), labels | {"provider": name})
            for name, ends in certificate_ends(agent.envoys, service.row.id):
                found.gauge("mesh.gateway.cert.expiry", ends - time.time(), labels | {"certificate": name})
            found.gauge(
                "mesh.proxy.configured", int(bool(leaf or gateway_snapshot(agent.envoys, service.row.id))), labels
            )
            if leaf is not None:
                left_ms = leaf.valid_before_ms - time.time() * 1000
                life_ms = leaf.valid_before_ms - leaf.valid_after_ms
                found.gauge("mesh.proxy.leaf.expiry", left_ms / 1000, labels)
                found.gauge("mesh.proxy.leaf.life_left", left_ms / max(1, life_ms), labels)
    for output, lines in log_queue.dropped().items():
        found.count("log.lines_dropped", lines, {"output": output})
    if place := agent.config.data_dir:
        with suppress(OSError):
            disk = os.statvfs(place)
            found.gauge("host.disk.size", disk.f_blocks * disk.f_frsize, {"path": place})
            found.gauge("host.disk.available", disk.f_bavail * disk.f_frsize, {"path": place})


def measure_server_process(stats: Mapping[str, Any], timers: dict[str, Histogram], found: Metrics) -> None:
    def timer(name: str) -> Histogram:
        found.alias(name, timers.setdefault(name, Histogram(tuple(1000 * bound for bound in BUCKETS_S))))
        return timers[name]

    if consul := stats.get("consul"):
        for name, value in consul["gauges"].items():
            found.gauge(name, value)
        for name, value in consul["counters"].items():
            found.count(name, value)
        for name, kinds in consul.get("by_kind", {}).items():
            for kind, value in kinds.items():
                found.gauge(name, value, {"kind": kind})
    for name, value, datacenter, is_counter in stats.get("federation", ()):
        (found.count if is_counter else found.gauge)(name, value, {"datacenter": datacenter} if datacenter else {})
    raft = stats.get("raft", {})
    of_raft = {"raft.commitTime": raft.get("commit"), "raft.leader.dispatchLog": raft.get("sync")}
    for name, told in (of_raft | stats.get("consul", {}).get("timers", {})).items():
        if told:
            timer(name).follow(told, times=1000)
    if autopilot := stats.get("autopilot"):
        found.gauge("autopilot.healthy", int(autopilot["healthy"]))
        found.gauge("autopilot.failure_tolerance", autopilot["failure_tolerance"])
        contacts_ms = [about["last_contact_ms"] for about in autopilot["servers"].values()]
        timer("raft.leader.lastContact").add(max(contacts_ms, default=0))
        for server, about in autopilot["servers"].items():
            for name, value in about.items():
                found.gauge(f"autopilot.server.{name}", int(value), {"server": server})


async def _flow_log_metrics(agent: Agent) -> Metrics:
    return await agent.flows.metrics() if agent.flows else Metrics()


async def log_metrics_at_each(agent: Agent, requested: asyncio.Event) -> None:
    """Write the metrics to the process log, one line for each, whenever SIGUSR1 sets `requested`."""
    while True:
        await requested.wait()
        requested.clear()
        metrics = await as_json(agent)
        for key, kind in _KINDS.items():
            for metric in metrics[key]:
                fields = {name.lower(): value for name, value in metric.items() if value != {}}
                log.requested(kind, **fields)
                await asyncio.sleep(_LOG_PAUSE_S)
