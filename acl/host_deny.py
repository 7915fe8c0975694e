"""Host denies: callers that one host refuses, whatever the intentions say. This module does no I/O.

Proxies need not know about them: `overruled` turns them into ordinary deny intentions that win.
"""

from collections.abc import Callable, Iterable
from typing import NamedTuple

from rostra.acl.authorizer import Authorizer
from rostra.acl.identity import BadIdentity, ServiceIdentity
from rostra.acl.intention import ANY, Intention
from rostra.acl.intention_marks import split_source, without_namespace
from rostra.wire.errors import BadRequest

DENIES_MAX = 64
NAME_BYTES_MAX = 255
#: The part under which agents and the leader show host denies among their conditions.
PART = "host denies"
REMEDY = "List them with `rostra intention blocks`. Root removes one on its host with `rostra intention unblock`."


class HostDeny(NamedTuple):
    """Calls from `source`, at any site, to `destination`, which is in lower case. Either may be "*"."""

    source: str
    destination: str

    def __str__(self) -> str:
        return f"{self.source} => {self.destination}"

    def covers(self, source: str = "", destination: str = "") -> bool:
        """Return whether this denies such a call. An empty name stands for some service."""
        is_from = not source or self.source in (source, ANY)
        return is_from and (not destination or self.destination in (destination.lower(), ANY))

    def is_shown(self, can: Authorizer, source: str, destination: str) -> bool:
        """Return whether this belongs in a caller's list of the denies that cover a call."""
        return self.covers(source, destination) and can.intention_read(destination or self.destination)


def parse_deny(source: object, destination: object) -> HostDeny:
    """Return the deny between two names. Raises BadRequest if no call could match it."""
    return HostDeny(_name("source", source), _name("destination", _name("destination", destination).lower()))


def parse_denies(pairs: object) -> tuple[HostDeny, ...]:
    """Validate a list of (source, destination) from a file or a peer. Raises BadRequest."""
    if not isinstance(pairs, list | tuple) or len(pairs) > DENIES_MAX:
        raise BadRequest(f"a host has a list of at most {DENIES_MAX} denies")
    if not all(isinstance(pair, list | tuple) and len(pair) == 2 for pair in pairs):
        raise BadRequest("a host deny has a source and a destination")
    return tuple(parse_deny(*pair) for pair in pairs)


def overruled[T: Intention](
    intentions: tuple[T, ...], denies: Iterable[HostDeny], service: str, deny_of: Callable[[str], T]
) -> tuple[T, ...]:
    """Return the intentions for calls to `service`, with those of each denied source replaced by `deny_of(source)`.

    That intention must name `service` exactly, and be marked as a local deny so that it applies to all sites.
    """
    sources = {deny.source for deny in denies if deny.covers(destination=service)}
    if not sources:
        return intentions
    if ANY in sources:
        return (deny_of(ANY),)
    return (*map(deny_of, sorted(sources)), *(one for one in intentions if one.source not in sources))


def _name(label: str, name: object) -> str:
    if not isinstance(name, str) or not name.isprintable() or not 0 < len(name.encode()) <= NAME_BYTES_MAX:
        raise BadRequest(f"the {label} must be printable text of 1 to {NAME_BYTES_MAX} bytes")
    if split_source(name)[0]:
        raise BadRequest(f"the {label} must not name a site: a host deny applies to callers from all sites")
    name = without_namespace(name)
    try:
        if name == ANY or (ANY not in name and name == name.strip() and ServiceIdentity("any", "dc", name).uri):
            return name
    except BadIdentity:
        pass
    raise BadRequest(f"the {label} {name!r} must be the whole name of a service in the mesh, or '*'")
