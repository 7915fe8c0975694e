"""The rows of docs/reference/automatic-actions.md: how a run shows that each has acted, or why it cannot."""

import re
from collections.abc import Collection

#: By the beginning of a row's first cell: a regular expression for the message that shows the action.
IN_REACH = {
    "A check is held": "check is flapping",
    "Failed instances stay in service": "the health guard keeps some",
    "An instance is deregistered": "deregistering a service that was critical for too long",
    "A node fails": "node failed",
    "A session ends": "session expired|invalidated the sessions of a failed node",
    "A lock holder's requests fail": "a lock holder's request has failed",
    "A lock is closed": "a closed lock was refused",
    "A client is removed": "removed a node after its reconnect timeout",
    "A damaged file is set aside": "was set aside",
    "Requests get 429": "a request got 429",
    "A server is removed": "autopilot removed a dead server",
    "The leader steps down": "because this server's clock is wrong",
    "A slow leader transfers leadership": "because this server's disk is slow",
    "A server process exits": "server exits with status 70",
    "systemd restarts a process": "is ended by its watchdog",
    "A node restarts in place, or fails": "this host no longer has the address",
}
#: The rows that the simulation cannot show, by reason. The sections on proxies and connections need real proxies.
OUT_OF_REACH = {
    "it needs a proxy": ("A canary is rolled back",),
    "it needs agents with tokens of their own": ("An instance is withdrawn", "A generated token is deleted"),
    "it leaves no message": ("Catalog rows are removed", "A token is deleted", "The oldest history"),
    "it needs a third site, or a primary that has lost data": ("An introduced link is removed", "Replication stops"),
    "it needs a bug, a cloned host or `retry_max`": (
        "A server stops as diverged",
        "An agent is refused",
        "An agent exits",
    ),
}
SECTIONS_OUT_OF_REACH = ("Proxies", "Open connections")


def acted(messages: Collection[str]) -> list[str]:
    return [row for row, pattern in IN_REACH.items() if any(re.search(pattern, message) for message in messages)]
