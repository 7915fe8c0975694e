"""Which services the entry `exported-services` exports to which peer."""

from __future__ import annotations

from typing import NamedTuple

from rostra.server.state.config_entry import find_entry
from rostra.server.state.transaction import Tables

ENTRY = ("exported-services", "default")
#: Invalidated whenever the entry changes.
WATCH_KEY = "table:exported-services"
#: The service of the servers themselves.
NEVER_EXPORTED = "consul"


class Exported(NamedTuple):
    """The services that are exported to one peer."""

    names: frozenset[str]  # in lower case, without "*"
    is_all: bool

    def has(self, service: str) -> bool:
        name = service.lower()
        return name in self.names or (self.is_all and name != NEVER_EXPORTED)


def exported_to(tables: Tables, peer: str) -> Exported:
    """Return what the entry exports to `peer`, whether or not that peering exists. Depends on `WATCH_KEY`."""
    names = frozenset(
        service["Name"].lower()
        for service in (find_entry(tables, ENTRY) or {}).get("Services", ())
        if any(consumer.get("Peer") == peer for consumer in service.get("Consumers", ()))
    )
    return Exported(names - {"*", NEVER_EXPORTED}, "*" in names)
