"""Watches of other datacenters, for this site's agents and for neighbours. Each query and token has one `Mirror`.

All servers of a site choose the same server to hold the watches across a link, and subscribe to its mirrors. So the
link carries each watch once, however many agents and servers want it.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import suppress
from functools import partial
from typing import Any

from rostra.runtime.concurrency.slices import next_slice
from rostra.runtime.concurrency.tasks import on_failure, wait_at_most
from rostra.server.federation.metrics import Sample
from rostra.server.federation.reads.mirror import Mirror, MirrorContext, Subscriber
from rostra.server.federation.reads.remote_query import LinkId, decode_query, serve_stream
from rostra.server.node.watches import SLICE_SUBSCRIBERS
from rostra.server.rpc.arguments import index_in
from rostra.server.state.engine.effects import Effects, PermissionsChanged, may_include
from rostra.server.state.engine.protocols import Query
from rostra.wire.caller import read_caller
from rostra.wire.errors import NO_PATH, NoLeader, TooLarge
from rostra.wire.reasons import Reason
from rostra.wire.rpc import Served

#: The limit on the mirrors of one link at one server.
WATCHES_MAX = 4096
#: How often the mirrors are reviewed while no connection changes.
REVIEW_S = 1.0


class OutboundWatches:
    """The verb "watch" of `Outbound`. `routes_changed` returns at the next change of a connection to another site."""

    def __init__(self, context: MirrorContext, routes_changed: Callable[[], Awaitable[None]]) -> None:
        self._context = context
        self._node = context.node
        self._routes_changed = routes_changed
        self._mirrors: dict[LinkId, dict[str, Mirror]] = {}
        self._has_mirrors = asyncio.Event()
        self._checking: asyncio.Task[object] | None = None  # checks the subscribers' tokens
        self._needs_check = False
        self._node.observers.add("remote watches", self._on_effects, fail_closed=lambda effects: self._close_all())

    def serve(self, served: Served, request_id: int, datacenter: str, arguments: Sequence[Any]) -> None:
        kind, args, packed, seen, marks, *more = arguments
        site_index = index_in(more[0]) if more else 0
        query = decode_query(served, datacenter, kind, args)
        caller = read_caller(packed)
        min_index = index_in(seen)
        router = self._context.router
        is_neighbour = served.peer.role == "server"
        if is_neighbour and router.route_now(datacenter, may_hand_off=False) is None:
            raise router.unreachable(router.link(datacenter))
        offer = self._node.watches.answers.offered(marks, served.peer.key_hash)
        stream = served.open_stream(request_id)
        subscriber = Subscriber(stream, caller, False, min_index, offer, is_neighbour, self._node.clock())
        self._context.spawn(serve_stream(stream, partial(self._subscribe, datacenter, query, subscriber, site_index)))

    async def _subscribe(self, datacenter: str, query: Query[object], subscriber: Subscriber, site_index: int) -> None:
        asked = await self._context.queries.make(datacenter, query, subscriber.caller)
        self._context.last_known.site_index(asked, site_index)
        subscriber.was_known = self._context.queries.knows(subscriber.caller)
        mirrors = self._mirrors.setdefault(asked.link, {})
        mirror = mirrors.get(asked.key)
        if mirror is None and len(mirrors) >= WATCHES_MAX:
            raise TooLarge(f"this server already has {WATCHES_MAX} watches of {datacenter}, which is the limit")
        if mirror is None or mirror.is_closed:
            mirror = mirrors[asked.key] = Mirror(self._context, asked)
        self._has_mirrors.set()
        mirror.subscribe(subscriber)

    def samples(self) -> Iterator[Sample]:
        """Yield `link.watches`: the watches that this server holds across each link itself."""
        for row in self._node.tables.links.rows.values():
            own = self._context.router.route_now(row.name, may_hand_off=False)
            mirrors = self._mirrors.get((row.name, row.cluster_id), {}).values()
            count = sum(own is not None and mirror.client is own and not mirror.is_closed for mirror in mirrors)
            yield Sample("link.watches", count, row.name)

    async def run(self) -> None:
        """Review the mirrors whenever a connection changes, and regularly while there are any."""
        had_dns_token = False
        try:
            while True:
                await self._has_mirrors.wait()
                await wait_at_most(REVIEW_S, self._routes_changed())
                for link in list(self._mirrors):
                    await self._review(link)
                if had_dns_token != self._context.queries.dns_token.exists:  # a new token raises no effect
                    had_dns_token = not had_dns_token
                    self._start_check()
                if not self._mirrors:
                    self._has_mirrors.clear()
        finally:
            self._close_all()

    def _close_all(self) -> None:
        for mirror in self._all():
            mirror.close(NoLeader("this server has ended its watches of other datacenters: retry the request"))

    async def _review(self, link: LinkId) -> None:
        mirrors = self._mirrors[link]
        for at, key in enumerate(list(mirrors), 1):
            mirror = mirrors[key]
            row = self._node.tables.links.get(link[0])
            if not mirror.is_closed:
                if row is not None and row.is_datacenter and row.cluster_id == link[1]:
                    mirror.review()
                else:
                    mirror.close(NoLeader(NO_PATH, Reason.NO_PATH))
            if mirror.is_closed:
                del mirrors[key]
            if at % SLICE_SUBSCRIBERS == 0:
                await next_slice()
        if not mirrors:
            del self._mirrors[link]

    def _all(self) -> list[Mirror]:
        return [mirror for mirrors in self._mirrors.values() for mirror in mirrors.values() if not mirror.is_closed]

    def _on_effects(self, effects: Effects) -> None:
        if self._mirrors and may_include(effects, {PermissionsChanged}):
            self._start_check()

    def _start_check(self) -> None:
        self._needs_check = True
        if self._checking is None or self._checking.done():
            with suppress(NoLeader):  # this server is stopping
                self._checking = on_failure(self._context.spawn(self._check_tokens()), self._close_all)

    async def _check_tokens(self) -> None:
        while self._needs_check:
            self._needs_check = False
            subscriptions = [(mirror, one) for mirror in self._all() for one in mirror.subscribers if one.caller.token]
            for at, (mirror, subscriber) in enumerate(subscriptions, 1):
                mirror.check_token(subscriber)
                if at % SLICE_SUBSCRIBERS == 0:
                    await next_slice()
