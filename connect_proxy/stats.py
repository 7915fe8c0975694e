"""What each listener has carried since the start. The agent asks for it, and shows it under Envoy's names.

A link adds its bytes when it ends, and open links are looked at only for an answer: relaying counts nothing here.
"""

from __future__ import annotations

import resource
import time
from collections.abc import Iterable
from typing import Final

from rostra.connect_proxy.outbound import Outbound
from rostra.connect_proxy.relay import Link
from rostra.connect_proxy.session import ConnectionStats
from rostra.runtime.metrics import counters_to_map

_STARTED: Final = time.monotonic()


def of_listeners(
    public: ConnectionStats, outbounds: Iterable[Outbound], links: Iterable[Link], now_s: float
) -> dict[str, dict[str, int]]:
    """The key of an upstream is its address."""
    present = dict.fromkeys(("open", "relaying", "up_buffered", "down_buffered"), 0)
    rows = {public: counters_to_map(public) | present | {"endpoints": 1, "healthy": 1}}
    found = {"public": rows[public]}
    for outbound in outbounds:
        targets = outbound.balancer.targets
        out = sum(target.rests_until > now_s for target in targets)
        members = {"endpoints": len(targets), "healthy": len(targets) - out, "ejected": out}
        found[str(outbound.upstream.bind)] = rows[outbound.stats] = counters_to_map(outbound.stats) | present | members
    for link in links:
        if row := rows.get(link.stats):  # its upstream may be gone
            up, down = link.buffered_bytes
            row["open"] += 1
            row["relaying"] += link.is_relaying
            row["up"] += link.bytes_up
            row["down"] += link.bytes_down
            row["up_buffered"] += up
            row["down_buffered"] += down
    for row in rows.values():
        row["dialled"] = row["relayed"] + row["dials_failed"]
    return found


def of_process(proxies: int) -> dict[str, int]:
    """Each of its proxies has an equal share of its memory, so that a sum is right."""
    found = {"uptime": int(time.monotonic() - _STARTED)}
    try:
        with open("/proc/self/statm", "rb") as file:
            return found | {"memory": int(file.read().split()[1]) * resource.getpagesize() // max(1, proxies)}
    except OSError:  # no descriptor is left
        return found
