"""Tells the leader what this host's Envoys have counted of requests to the subsets of services that are being split.

Callers count, so a request that never reached its instance is a failure, too. So is a try that was repeated.
"""

from __future__ import annotations

import asyncio
import json
import re
from collections.abc import Iterator
from contextlib import suppress

from rostra.agent.cluster.servers_port import Servers
from rostra.agent.mesh.envoy_admin import ask_admin
from rostra.agent.mesh.envoys import Envoys
from rostra.mesh.rollout import BOUNDS_MS
from rostra.wire.errors import RostraError

EVERY_S = 1.0
ROWS_MAX = 256
#: Of gRPC, the statuses that blame the server.
_FAILED = r"(?:retry\.)?upstream_rq_5xx|grpc\.(?:2|4|13|14|15)"
_COUNTER = re.compile(
    r"^cluster\.(?:[^.]+~)?([^.~]+)\.([^~]+)\.default\.[^.]+\.internal\.[^.]+\.consul\.(?:source~[^.]+\.)?"
    rf"((?:retry\.)?upstream_rq_completed|upstream_rq_time|{_FAILED})$"
)


async def tell_figures(envoys: Envoys, servers: Servers) -> None:
    """For as long as the agent runs."""
    await envoys.is_in_use.wait()
    while True:
        await asyncio.sleep(EVERY_S)
        rows, split = [], set(_split(envoys))
        for name in sorted({name for name, _, _ in split}):
            with suppress(RostraError):
                how = {"format": "json", "usedonly": "", "histogram_buckets": "cumulative", "filter": _COUNTER.pattern}
                found = await asyncio.to_thread(counted, await ask_admin(envoys.directory / name, "stats", **how))
                wanted = sorted(key[1:] for key in split if key[0] == name)
                rows += [(*key, name, found.get(key, [0] * (2 + len(BOUNDS_MS)))) for key in wanted]
        with suppress(RostraError):  # `rostra traffic` says where it has no figures
            if rows:
                await servers.act("traffic.report", {"rows": rows[:ROWS_MAX]})


def counted(page: bytes) -> dict[tuple[str, ...], list[int]]:
    """By service and subset: requests, failures, and how many took at most each of BOUNDS_MS."""
    found: dict[tuple[str, ...], list[int]] = {}
    for stat in (each for one in json.loads(page)["stats"] for each in one.get("histograms", (one,))):
        if match := _COUNTER.match(stat["name"]):
            counts = found.setdefault((match[2].lower(), match[1]), [0] * (2 + len(BOUNDS_MS)))
            counts[0 if match[3].endswith("completed") else 1] += stat.get("value", 0)
            for bucket in stat.get("buckets", ()):
                if bucket["upper_bound"] in BOUNDS_MS:
                    counts[2 + BOUNDS_MS.index(bucket["upper_bound"])] += bucket["cumulative"]
    return found


def _split(envoys: Envoys) -> Iterator[tuple[str, str, str]]:
    """The name of an Envoy, a service, and a subset."""
    for proxy_id, fed in [pair for feed in envoys.feeds for pair in feed.proxies.items()]:
        name = envoys.name_of(proxy_id)
        for outbound in fed.view.traffic.outbound if fed.view and name else ():
            if any("Splits" in node for node in outbound.chain["Nodes"].values()):
                targets = outbound.chain["Targets"].values()
                yield from ((name, t["Service"].lower(), t["ServiceSubset"]) for t in targets if "ServiceSubset" in t)
