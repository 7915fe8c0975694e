"""Reports a secondary's local overrides to its primary.

The report is a key of the site card. The primary only shows it: an operator decides what becomes global.
"""

from collections.abc import Iterator, Sequence
from typing import Any

from rostra.acl.authorizer import Authorizer
from rostra.runtime.observability.log import RateLimited, get
from rostra.server.federation.link.connections import LinkConnections
from rostra.server.federation.metrics import Sample
from rostra.server.node.server_node import ServerNode
from rostra.server.rpc.arguments import Peer
from rostra.server.rpc.method import checked_by_handler, handle, method_table
from rostra.server.state.federation.link import ACCEPTED
from rostra.server.state.federation.local_override import INTENTION, OVERRIDES_MAX, TOKEN, blocked_tokens, name_problem
from rostra.server.state.federation.primary import followed
from rostra.wire.caller import Caller
from rostra.wire.methods import NoArguments
from rostra.wire.methods.primary import OVERRIDES_OFFERED

log = get("link")

CARD_KEY = "overrides"
_ACCESSOR_CHARS_MAX = 256

#: (TOKEN, accessor) or (INTENTION, source, destination).
Offer = tuple[str, ...]


def offers_in(value: Any) -> tuple[Offer, ...]:
    """Validate the overrides in another site's card. Raises ValueError."""
    if not isinstance(value, tuple | list) or len(value) > 2 * OVERRIDES_MAX:
        raise ValueError(f"the overrides are not a list of at most {2 * OVERRIDES_MAX}")
    for one in value:
        match one:
            case [kind, str(accessor)] if kind == TOKEN and _is_accessor(accessor):
                pass
            case [kind, str(source), str(destination)] if kind == INTENTION:
                if problem := name_problem(source) or name_problem(destination):
                    raise ValueError(f"a service of a local deny {problem}")
            case _:
                raise ValueError("an override is neither a token nor a pair of services")
    return tuple(map(tuple, value))


def _is_accessor(text: str) -> bool:
    return 0 < len(text) <= _ACCESSOR_CHARS_MAX and text.isprintable()


class Overrides:
    """The local overrides of this site, and those that its secondaries offer."""

    def __init__(self, node: ServerNode, connections: LinkConnections) -> None:
        self._node = node
        self._offers: dict[str, tuple[Offer, ...]] = {}  # by datacenter, from its latest card
        self._logged = RateLimited(log, 60.0)
        self.table = method_table(handle(OVERRIDES_OFFERED, self._list_offered, checked_by_handler))
        connections.card_keys[CARD_KEY] = self._own
        connections.on_card(self._card_arrived)

    def samples(self) -> Iterator[Sample]:
        tables = self._node.tables
        count = len(blocked_tokens(tables)) + len(tables.denies.rows)
        if count or tables.links.rows:
            yield Sample("link.local_overrides", count, self._node.datacenter)
        for datacenter, offers in self._of_secondaries().items():
            yield Sample("link.local_overrides", len(offers), datacenter)

    def _own(self, datacenter: str) -> list[Offer]:
        tables = self._node.tables
        if datacenter != followed(tables):
            return []
        tokens = blocked_tokens(tables)[:OVERRIDES_MAX]  # a restore can exceed the limit
        blocks = [(TOKEN, token.accessor) for token in tokens if not token.is_local and _is_accessor(token.accessor)]
        return [*blocks, *((INTENTION, *pair) for pair in sorted(tables.denies.rows))]

    def _card_arrived(self, datacenter: str, card: dict[str, Any]) -> None:
        links = self._node.tables.links.rows
        before = self._offers.get(datacenter, ())
        self._offers = {name: offers for name, offers in self._offers.items() if name in links and name != datacenter}
        if card["primary"] != self._node.datacenter:
            return
        offers = self._offers[datacenter] = offers_in(card.get(CARD_KEY, ()))
        if self._node.is_leader and set(offers) - set(before):
            event = "a secondary has local overrides; `rostra link overrides` shows how to make them global"
            self._logged.warn(event, key=datacenter, datacenter=datacenter, count=len(offers))

    def _of_secondaries(self) -> dict[str, tuple[Offer, ...]]:
        links = self._node.tables.links
        return {
            name: offers
            for name, offers in sorted(self._offers.items())
            if (link := links.get(name)) is not None and link.state in ACCEPTED
        }

    async def _list_offered(self, peer: Peer, args: NoArguments, caller: Caller | None) -> Sequence[Sequence[str]]:
        can = self._node.can(caller)
        return [(name, *one) for name, offers in self._of_secondaries().items() for one in offers if _visible(can, one)]


def _visible(can: Authorizer, offer: Offer) -> bool:
    return can.acl_read() if offer[0] == TOKEN else can.intention_read(offer[2])
