"""The clients that have recently caused many large reads, as conditions for `rostra doctor`.

Agents report their own clients, because only they know the route and the address.
"""

import time
from typing import NamedTuple

from rostra.runtime.caches.limited_map import LimitedMap
from rostra.runtime.concurrency.read_queue import WINDOW_S, Usage
from rostra.runtime.observability.conditions import Condition
from rostra.wire.methods.status import HEAVY_CLIENT_PART

#: How long a client is shown after its last report.
SHOWN_S = 300.0
KEPT_MAX = 256
SHOWN_MAX = 5
_REMEDY = "Make this client read less, or use blocking queries. To restrict it, set limits.request_limits on its node."


class HeavyClient(NamedTuple):
    node: str
    address: str  # "" for a client on that node
    token: str  # its name in messages, or "" without ACLs
    route: str


class HeavyClients:
    def __init__(self) -> None:
        self._reports: LimitedMap[HeavyClient, tuple[Usage, float]] = LimitedMap(KEPT_MAX)

    def note(self, client: HeavyClient, usage: Usage) -> None:
        self._reports[client] = usage, time.monotonic()

    def conditions(self, *, names_tokens: bool) -> list[Condition]:
        """Return a warning for each of the heaviest clients, heaviest first."""
        now = time.monotonic()
        recent = [(client, usage, now - at) for client, (usage, at) in self._reports.items() if now - at < SHOWN_S]
        # Reads also take long because of another client's, so only those with a backlog are named while there are any.
        if any(usage.waiting and age_s <= WINDOW_S for _, usage, age_s in recent):
            recent = [report for report in recent if report[1].waiting or report[1].refused]
        recent.sort(key=lambda report: (report[2] > WINDOW_S, -report[1].waiting, -report[1].seconds))
        return [
            Condition(HEAVY_CLIENT_PART, _describe(client, usage, age_s, names_tokens), _REMEDY, False, age_s)
            for client, usage, age_s in recent[:SHOWN_MAX]
        ]


def _describe(client: HeavyClient, usage: Usage, age_s: float, names_tokens: bool) -> str:
    text = f"{client.route} at node {client.node}"
    if client.address:
        text += f" from {client.address}"
    if client.token:
        text += f", by the {client.token}" if names_tokens else " (acl:read is needed to see its token)"
    return (
        f"{text}: {usage.reads} large reads took {usage.seconds} s in all"
        f" ({usage.waiting} waiting, {usage.refused} refused; reported {age_s:.0f} s ago)"
    )
