"""Per-listener stats since startup. The agent requests them and exports them under Envoy's metric names.

A connection adds its byte counts to the stats when it closes. The counts of open connections are read only when a
report is built, so the stats add no cost to relaying.
"""

import time
from collections.abc import Iterable
from typing import Final

from rostra.connect_proxy.outbound import Outbound
from rostra.connect_proxy.relay import Link
from rostra.connect_proxy.session import ConnectionStats
from rostra.runtime.observability.metrics import counters_to_map
from rostra.runtime.process.tuning import resident_bytes

_STARTED: Final = time.monotonic()


def of_listeners(
    public: ConnectionStats, outbounds: Iterable[Outbound], links: Iterable[Link], now_s: float
) -> dict[str, dict[str, int]]:
    """Return each listener's stats, keyed by "public" or by the upstream's local address."""
    present = dict.fromkeys(("open", "relaying", "up_buffered", "down_buffered"), 0)
    rows = {public: counters_to_map(public) | present | {"endpoints": 1, "healthy": 1}}
    found = {"public": rows[public]}
    for outbound in outbounds:
        targets = [target for route in outbound.routes for target in route.balancer.targets]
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
    """Return uptime and memory. Memory is divided equally among the process's proxies, so that sums are correct."""
    found = {"uptime": int(time.monotonic() - _STARTED)}
    try:
        return found | {"memory": resident_bytes() // max(1, proxies)}
    except OSError:  # no descriptor is left
        return found
