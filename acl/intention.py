"""Decide from intentions whether a source service may connect to a destination. Proxies and the API share this code.

Destinations are case-insensitive, like the catalog's services: a deny for `DB` protects `db`. A source name must match
the name in the client's certificate exactly. (Consul 1.8.7's check and authorize endpoints were measured to do the
same.) The intention with the highest precedence wins. For source→destination, that is 9 for exact→exact, 8 for *→exact,
6 for exact→* and 5 for *→*. A deny wins a tie.

A source may be at a linked site, its `Origin`. An intention with a `peer` is *qualified*, and applies to the sources of
that link alone. For a source at another site:

1. A peer is denied unless the destination is exported to it.
2. A local deny that matches the source's name denies it, whatever its site.
3. Unqualified intentions and the default policy apply to a federated datacenter as they do to this site. A peer gets no
   permission from them: only the unqualified denies of `*` apply to it, and its default is deny.
4. A qualified intention wins over an unqualified one, except over a deny with a higher precedence.
"""

from collections.abc import Iterable
from typing import NamedTuple, Protocol

from rostra.acl.intention_marks import qualified
from rostra.acl.names import parts_of_list

ANY = "*"
#: A special drain time: connections stay open after a deny.
KEEP = -1


class Origin(NamedTuple):
    """The site of a source. `site` is the name of its link, or "" for this site.

    `is_peer` is False for a federated datacenter. `is_exported` says whether the destination is exported to that peer.
    """

    site: str = ""
    is_peer: bool = False
    is_exported: bool = False

    @property
    def is_shut_out(self) -> bool:
        """True if no intention can allow a source of this site."""
        return self.is_peer and not self.is_exported

    def default(self, default_allow: bool) -> bool:
        """Return the default policy for the sources of this site."""
        return default_allow and not self.is_peer


HERE = Origin()
#: The site of a trust domain to which there is no link.
UNLINKED = Origin("?", is_peer=True)
#: Why a source is denied if no intention was consulted.
NOT_EXPORTED = "not exported"
NOT_LINKED = "not linked"


class Intention(Protocol):
    """The fields of an intention that `decide` needs. State rows and proxy snapshots both have them."""

    @property
    def source(self) -> str: ...
    @property
    def destination(self) -> str: ...
    @property
    def action(self) -> str: ...
    @property
    def peer(self) -> str: ...
    @property
    def is_local_deny(self) -> bool: ...
    @property
    def has_http_rules(self) -> bool: ...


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
    return f"{qualified(winner.peer, winner.source)} => {winner.destination}" if winner else "default"


def deciding_rule(source: str, destination: str, intentions: Iterable[Intention], origin: Origin) -> str:
    """Describe for the flow log what decides about a source."""
    if origin.is_shut_out:
        return NOT_LINKED if origin == UNLINKED else NOT_EXPORTED
    return spelled(decide(source, destination, intentions, False, origin).winner)


def list_warnings(*names: str) -> list[str]:
    """Return a warning for each name that is evidently a list of names, such as `batch,cron` or `['batch']`."""
    listed = filter(parts_of_list, names)
    return [f'"{name}" is one name, and matches none of its parts: write each on its own' for name in listed]


def matches(intention: Intention, source: str, destination: str) -> bool:
    if intention.source != source and intention.source != ANY:
        return False
    named = intention.destination
    return named in (destination, ANY) or named.lower() == destination.lower()


def applies(intention: Intention, origin: Origin) -> bool:
    """Return whether an intention can decide about sources of the site `origin`, whatever their names."""
    if intention.peer:
        return intention.peer == origin.site
    return not origin.is_peer or intention.is_local_deny or (intention.source == ANY and intention.action != "allow")


def decide(
    source: str, destination: str, intentions: Iterable[Intention], default_allow: bool, origin: Origin = HERE
) -> Decision:
    """Decide whether the service `source` of the site `origin` may connect to `destination`."""
    if origin.is_shut_out:
        return Decision(False, None)
    found = [one for one in intentions if matches(one, source, destination) and applies(one, origin)]
    winner = _of_other_site(found) if origin.site else _highest(found)
    return Decision(origin.default(default_allow) if winner is None else winner.action == "allow", winner)


def _of_other_site(matching: list[Intention]) -> Intention | None:
    if blocked := _highest(one for one in matching if one.is_local_deny):
        return blocked
    own = _highest(one for one in matching if one.peer)
    general = _highest(one for one in matching if not one.peer)
    if own is None or general is None:
        return own or general
    is_plain_deny = own.action != "allow" and not own.has_http_rules
    is_overruled = general.action != "allow" and _rank(general)[0] > _rank(own)[0]
    return general if is_overruled and not is_plain_deny else own


def _highest(intentions: Iterable[Intention]) -> Intention | None:
    return max(intentions, key=_rank, default=None)


def _rank(intention: Intention) -> tuple[int, bool]:
    return precedence(intention.source, intention.destination), intention.action != "allow"
