"""List or close the connections of sidecars and gateways in Envoy, for `rostra connections`.

They are found in Envoy's periodic reports, which omit idle HTTP connections and requests shorter than a second.
"""

from __future__ import annotations

import time
from collections import Counter, defaultdict
from collections.abc import Collection
from functools import cache
from typing import Any

from rostra.agent.envoy.instances import Envoys
from rostra.agent.envoy.supervision.sockets import Ends, Selection
from rostra.agent.proxies.connection_rules import ends_of, other_sockets, peer_name
from rostra.agent.proxies.denied_connections import BATCH_MAX, configuration_of, observe_reports, reset
from rostra.agent.xds.filters.open_connections import decode_chain
from rostra.mesh.fields import Json
from rostra.runtime.observability import log as _log

log = _log.get("agent.proxies")


async def ask_envoys(
    envoys: Envoys, proxy_ids: Collection[str], source: str, destination: str, closes: bool
) -> list[tuple[Any, ...]] | None:
    """Return the rows (`connections.COLUMNS`) of these proxies' matching connections, and close them if `closes`.

    Return None if the reset fails.
    """
    if not proxy_ids:
        return []
    asked_us = time.time_ns() // 1000
    streams = dict[tuple[Ends, str], tuple[tuple[str, ...], int, int]]()
    both_sockets = set[Ends]()

    @cache
    def selected(encoded: str, uri: str) -> tuple[str, ...]:
        chain = decode_chain(encoded)
        current = configuration_of(envoys, chain.proxy_id) if chain.proxy_id in proxy_ids else None
        peer = peer_name(current.snapshot, uri) if current else ""
        names = (peer, chain.destination) if chain.destination else (chain.service, peer)
        matches = all(wanted.lower() in ("", "*", name.lower()) for wanted, name in zip((source, destination), names))
        return (chain.proxy_id, chain.direction, *names) if peer and matches else ()

    def observe(report: Json) -> None:
        row = selected(report["chain"], report.get("caller") or report.get("callee") or "")
        # A client may already have reconnected, because the proxy at the other end was faster.
        if row and int(report["start"]) <= asked_us and len(streams) < BATCH_MAX:
            is_outbound = "callee" in report
            ends = ends_of(report, of_upstream=is_outbound)
            to_mesh, from_mesh = ("received", "sent") if is_outbound else ("sent", "received")
            streams[ends, report["start"]] = (*row, ends[1][0]), int(report[to_mesh]), int(report[from_mesh])
            both_sockets.update(other_sockets([report]))

    await observe_reports(envoys, observe)
    connections = {ends: stream[0] for (ends, _), stream in streams.items()}
    if closes and connections:
        if await reset(envoys, Selection(both_sockets | connections.keys())) is None:
            return None
        log.warn("connections closed by an operator", connections=len(connections), source=source, to=destination)
    sizes = defaultdict[tuple[str, ...], Counter[str]](Counter)
    for row, sent, received in streams.values():
        sizes[row].update(sent=sent, received=received)
    counts = Counter(connections.values())
    return [(*row, counts[row], sizes[row]["sent"], sizes[row]["received"]) for row in sorted(counts)]
