"""What is counted only when somebody asks for `/v1/agent/metrics`: checks, proxies and the disk of this host, and the
numbers of its core under the names that dashboards made for Consul ask for.
"""

from __future__ import annotations

import os
import time
from collections.abc import Mapping
from contextlib import suppress
from typing import Any

from rostra.agent.context import Agent
from rostra.runtime.metrics import Histogram, Metrics

#: What a core says in other forms than the rest, see `server/measured.py`.
APART = frozenset({"consul", "autopilot"})
#: As dashboards colour them.
STATUSES = {"passing": 0, "warning": 1, "critical": 2}


def measure_host(agent: Agent, found: Metrics) -> None:
    for check in agent.local.checks.values():
        labels = {"check": check.row.id, "service": check.row.service_name}
        found.gauge("check.status", STATUSES.get(check.row.status, 2), labels)
        found.count("check.changes", check.changes, labels)
    for service in agent.local.services.values():
        if service.row.kind == "connect-proxy":
            labels, leaf = {"proxy": service.row.id}, agent.proxies.leaf_of(service.row.id)
            found.gauge("mesh.proxy.configured", int(leaf is not None), labels)
            if leaf is not None:
                left_ms, life_ms = leaf.valid_before_ms - time.time() * 1000, leaf.valid_before_ms - leaf.valid_after_ms
                found.gauge("mesh.proxy.leaf.expiry", left_ms / 1000, labels)
                found.gauge("mesh.proxy.leaf.life_left", left_ms / max(1, life_ms), labels)
    found.count("dns.domain_query.count", agent.metrics.counter("dns.queries"))
    if place := agent.config.data_dir:
        with suppress(OSError):
            disk = os.statvfs(place)
            found.gauge("host.disk.size", disk.f_blocks * disk.f_frsize, {"path": place})
            found.gauge("host.disk.available", disk.f_bavail * disk.f_frsize, {"path": place})


def measure_core(core: Mapping[str, Any], commit: Histogram, found: Metrics) -> None:
    if consul := core.get("consul"):
        for name, value in consul["gauges"].items():
            found.gauge(name, value)
        for name, value in consul["counters"].items():
            found.count(name, value)
    if told := core.get("raft", {}).get("commit"):
        commit.follow(told, times=1000)
        found.also_as("raft.commitTime", commit)
    if autopilot := core.get("autopilot"):
        found.gauge("autopilot.healthy", int(autopilot["healthy"]))
        found.gauge("autopilot.failure_tolerance", autopilot["failure_tolerance"])
        contacts_ms = [about["last_contact_ms"] for about in autopilot["servers"].values()]
        found.gauge("raft.leader.lastContact", max(contacts_ms, default=0))
        for server, about in autopilot["servers"].items():
            for name, value in about.items():
                found.gauge(f"autopilot.server.{name}", int(value), {"server": server})
