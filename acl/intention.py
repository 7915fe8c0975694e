"""Decide from intentions whether a source service may connect to a destination. Proxies and the API share this code.

Destinations are case-insensitive, like the catalog's services: a deny for `DB` protects `db`. A source name must match
the name in the client's certificate exactly. (Consul 1.8.7's check and authorize endpoints were measured to do the
same.) The intention with the highest precedence wins. For source→destination, that is 9 for exact→exact, 8 for *→exact,
6 for exact→* and 5 for *→*. A deny wins a tie.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import NamedTuple, Protocol

ANY = "*"
#: A special drain time: connections stay open after a deny.
KEEP = -1
#: The key in `Meta` that marks an intention as the effect of a local deny. Its value is "SOURCE => DESTINATION".
LOCAL_DENY = "rostra-local-deny"


class Intention(Protocol):
    """The fields of an intention that `decide` needs. State rows and proxy snapshots both have them."""

    @property
    def source(self) -> str: ...
    @property
    def destination(self) -> str: ...
    @property
    def action(self) -> str: ...


class Decision(NamedTuple):
    allowed: bool
    winner: Intention | None  # None: no intention matched, the default decided


def precedence(source: str, destination: str) -> int:
    """Return an intention's precedence: the highest one that matches decides."""
    if destination != ANY:
        return 9 if source != ANY else 8
    return 6 if source != ANY else 5


def spelled(winner: Intention | None) -> str:
    """Describe the deciding intention for the flow log."""
    return f"{winner.source} => {winner.destination}" if winner else "default"


def matches(intention: Intention, source: str, destination: str) -> bool:
    if intention.source != source and intention.source != ANY:
        return False
    named = intention.destination
    return named in (destination, ANY) or named.lower() == destination.lower()


def is_local_deny(action: str, meta: Mapping[str, str] | None) -> bool:
    """Return True if an intention with this action and `Meta` is the effect of a local deny."""
    return action == "deny" and LOCAL_DENY in (meta or ())


def decide(source: str, destination: str, intentions: Iterable[Intention], default_allow: bool) -> Decision:
    """Decide whether `source` may connect to `destination`."""
    winner: Intention | None = None
    highest = (0, False)
    for intention in intentions:
        if matches(intention, source, destination):
            rank = (precedence(intention.source, intention.destination), intention.action != "allow")
            if rank > highest:
                winner, highest = intention, rank
    return Decision(default_allow if winner is None else winner.action == "allow", winner)
