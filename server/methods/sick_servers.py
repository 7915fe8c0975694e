"""Turns autopilot's verdict on each server into a condition, which `rostra doctor` can read without a token."""

from __future__ import annotations

from rostra.runtime.observability.conditions import Condition
from rostra.wire.methods.raft import ClusterHealth
from rostra.wire.methods.status import SERVER_HEALTH_PART, SICK_SERVER_REMEDY


def unhealthy_servers(health: ClusterHealth, now_ms: int) -> list[Condition]:
    leader = next((one["name"] for one in health["servers"] if one["leader"]), "")
    return [
        Condition(
            SERVER_HEALTH_PART,
            f"the leader {leader} finds server {one['name']} ({one['address']}) unhealthy: {one.get('reason', '')}",
            SICK_SERVER_REMEDY.format(server=one["name"]),
            is_critical=False,
            age_s=max(0, now_ms - one["stable_since_ms"]) / 1000,
        )
        for one in health["servers"]
        if not one["healthy"]
    ]
