"""Envoy's aggregated discovery service (ADS) over gRPC, both incremental and state-of-the-world.

Envoys that the agent starts connect through a private socket. An Envoy that a user starts by hand sends the ID of one
proxy as its node ID, and an ACL token. The token must have `service:write` on that proxy's service for as long as the
stream lasts. If the servers refuse the token, the agent tells Envoy to remove its listeners before it ends the stream,
because Envoy would otherwise keep serving them.

`ads_ports.py` imports this module at the first connection, so an agent without Envoy loads neither gRPC nor protobuf.
"""

import asyncio
import weakref
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from contextvars import Context, ContextVar, copy_context
from dataclasses import dataclass, field
from functools import partial
from typing import Any

from grpclib import GRPCError, Status
from grpclib.const import Cardinality, Handler
from grpclib.exceptions import StreamTerminatedError
from grpclib.server import Server, Stream

from rostra.acl.authorizer import DENIED
from rostra.agent.cluster.access.authorizers import Known
from rostra.agent.cluster.access.token_watches import TokenState
from rostra.agent.proxies.envoy.instances import Envoys
from rostra.agent.proxies.envoy.start_gate import StartGate
from rostra.agent.proxies.envoy.stream import Feed, closed_routes
from rostra.agent.proxies.envoy.supervision.short_drain import short_drain_of
from rostra.agent.proxies.xds import defaults, protos
from rostra.agent.proxies.xds.abridged import abridged
from rostra.agent.proxies.xds.bootstrap import CONNECTIONS_MAX, DELIVERS_BYTES, MEMORY_BYTES, MESH_ONLY
from rostra.agent.proxies.xds.filters import executable_memory
from rostra.agent.proxies.xds.program import RESET_OBSTACLE, STARTED, SUCCESSOR
from rostra.agent.proxies.xds.resources import dump
from rostra.agent.proxies.xds.session import Session, Update
from rostra.agent.proxies.xds.shapes import LISTENERS, ROUTES
from rostra.agent.proxies.xds.traffic import Setting
from rostra.agent.proxies.xds.upstreams import host_names
from rostra.agent.registration.proxy_choice import service_of
from rostra.mesh.fields import Json
from rostra.runtime.concurrency.essential_threads import in_essential_thread
from rostra.runtime.concurrency.token_bucket import TokenBucket
from rostra.runtime.observability import log as _log
from rostra.runtime.observability.tracebacks import describe
from rostra.wire.caller import Caller
from rostra.wire.errors import BadRequest, Denied, NotFound, RostraError, Timeout
from rostra.wire.http.http2_frames import Frames
from rostra.wire.transport.scheduler import get_scheduler

#: The limit on unauthenticated connections.
UNAUTHENTICATED_MAX = 128
#: The limit on streams per connection.
STREAMS_MAX = 4
#: The limit on Envoys per proxy, including hot restart successors.
OF_PROXY_MAX = 4
HELLO_S = 10.0
DUMP_S = 10.0
#: The time that an Envoy whose token is refused has to name its listeners and routes.
CLOSING_S = 2.0
#: The most routes that are closed for such an Envoy.
CLOSED_ROUTES_MAX = 1024
#: Envoy's headers take a few hundred bytes.
HEADERS_BYTES_MAX = 2048
#: A client's first frame follows the HTTP/2 preface.
_PREFACE_BYTES = 24
#: The burst that a connection may send. It is limited because grpclib buffers a message of any size.
BURST_BYTES = 1 << 20
#: The limit on DATA frames before authorization, because grpclib joins a message's frames in one step.
DATA_FRAMES_MAX = 4096
#: The sustained rate that a connection may send.
BYTES_PER_S = 64 << 10
_SERVICE = "/envoy.service.discovery.v3.AggregatedDiscoveryService"
_STATUSES = {Denied: Status.PERMISSION_DENIED, NotFound: Status.NOT_FOUND, BadRequest: Status.INVALID_ARGUMENT}

#: The connection of the stream that is being served.
_connection: ContextVar[_LimitedConnection] = ContextVar("connection")
_limited = _log.RateLimited(_log.get("agent.ads"), 60.0)


class _Unparsed:
    """A message type for grpclib that leaves a request as bytes, so that it is parsed only after authorization."""

    FromString = bytes


class Ads(Server):
    """The gRPC server for one ADS socket. `is_own` is true for the private socket of the agent's own Envoys."""

    def __init__(self, envoys: Envoys, is_own: bool) -> None:
        self._envoys = envoys
        self._is_own = is_own
        self._connections: dict[_LimitedConnection, None] = {}
        super().__init__([self])

    def __mapping__(self) -> dict[str, Handler]:
        return {
            f"{_SERVICE}/{name}AggregatedResources": Handler(
                partial(self._serve, is_delta),
                Cardinality.STREAM_STREAM,
                _Unparsed,
                protos.RESPONSE[is_delta],
            )
            for name, is_delta in (("Delta", True), ("Stream", False))
        }

    def protocol(self) -> asyncio.Protocol:
        return _LimitedConnection(self._protocol_factory(), self._connections, self._is_own)

    def hang_up(self) -> None:
        for connection in list(self._connections):
            connection.transport.abort()

    async def _serve(self, is_delta: bool, stream: Stream[Any, object]) -> None:
        if task := asyncio.current_task():
            task.add_done_callback(partial(_break_cycles, stream))
        try:
            async with asyncio.timeout(HELLO_S):
                first = await stream.recv_message()
            if first is not None:
                await self._feed(is_delta, stream, first)
        except Exception as raised:
            error = raised.exceptions[0] if isinstance(raised, ExceptionGroup) else raised
            if isinstance(error, StreamTerminatedError):  # Envoy has disconnected
                raise asyncio.CancelledError from None
            why = error.message if isinstance(error, RostraError) else describe(error)
            _limited.warn("an Envoy is not served", key=type(error).__name__, reason=why)
            raise GRPCError(_STATUSES.get(type(error), Status.UNAVAILABLE), why) from None  # type: ignore[arg-type]

    async def _feed(self, is_delta: bool, stream: Stream[Any, object], first: bytes) -> None:
        envoys = self._envoys
        parse = protos.REQUEST[is_delta].FromString
        await get_scheduler().wait_turn()
        request = parse(first) if self._is_own else abridged(first, is_delta)
        name = request.node.id
        clock = asyncio.get_running_loop().time
        if self._is_own:
            feed = _feed_of(envoys, partial(envoys.served_by, name), is_delta, name=name)
            feed.gate = StartGate(feed.session, feed.rejections, SUCCESSOR in request.node.metadata.fields)
            obstacle = request.node.metadata.fields.get(RESET_OBSTACLE)
            feed.name = name
            feed.host_names = host_names.saved_in(envoys.directory)
            feed.is_sandboxed = executable_memory.DENIED in request.node.metadata.fields
            feed.role_of = partial(envoys.role_of, name)
            feed.started_s = request.node.metadata.fields[STARTED].number_value
            feed.connections_max = int(request.node.metadata.fields[CONNECTIONS_MAX].number_value)
            feed.memory_bytes = int(request.node.metadata.fields[MEMORY_BYTES].number_value)
            feed.short_drain = short_drain_of(None if obstacle is None else obstacle.string_value)
        else:
            token = str(stream.metadata.get("x-consul-token", "")) if stream.metadata else ""
            token_check = _TokenCheck(envoys, name, token)
            try:
                service = await token_check.authorize_stream()
            except Denied, NotFound:
                # It may have been served before its token was refused, its drain ended, or this agent restarted.
                was_served = request.initial_resource_versions if is_delta else request.version_info
                if was_served and await token_check.must_close():
                    await _close_listeners(stream, Session(is_delta), is_delta, request)
                raise
            if [*envoys.feeds.values()].count(name) >= OF_PROXY_MAX:
                raise Timeout(f"{OF_PROXY_MAX} Envoys are connected for {name}, which is the limit")
            feed = _feed_of(envoys, partial(_still, envoys, name, service), is_delta, by_hand=True)
            feed.process_token = token_check.known
            request = parse(first)
        built = request.node.user_agent_build_version.version
        feed.version = f"{built.major_number}.{built.minor_number}.{built.patch}"
        has_reset_settings = (built.major_number, built.minor_number) >= defaults.RESET_RATE_SINCE
        feed.allows_resets = has_reset_settings and MESH_ONLY in request.node.metadata.fields
        feed.is_outdated = DELIVERS_BYTES not in request.node.metadata.fields

        async def send(update: Update) -> None:
            await stream.send_message(protos.response(update, is_delta))

        with _connected(envoys, feed, "" if self._is_own else name):
            try:
                async with asyncio.TaskGroup() as group:
                    works = [feed.run(send)] if self._is_own else [feed.run(send), token_check.watch(feed)]
                    tasks = [group.create_task(work) for work in works]
                    while request is not None:
                        asked = protos.asked(request, is_delta)
                        if envoys.trace_push and (sent := feed.session.sent_as(asked.nonce)):
                            envoys.trace_push(name, sent.kind, len(sent.names), clock() - sent.at, bool(asked.error))
                        feed.session.receive(asked, clock())
                        feed.wake()
                        await get_scheduler().wait_turn()  # one frame can hold thousands of requests
                        data = await stream.recv_message()
                        request = None if data is None else parse(data)
                    for task in tasks:
                        task.cancel()
            except* Denied:
                await _close_listeners(stream, feed.session, is_delta)
                raise


def _break_cycles(stream: Any, _: object) -> None:
    """Free an ended stream. grpclib keeps its error, whose traceback leads to the stream and to all its resources."""
    error = getattr(stream._stream.wrapper, "_error", None)
    while error is not None:
        error.__traceback__ = None
        error = error.__context__


async def _close_listeners(stream: Stream[Any, object], session: Session, is_delta: bool, request: Any = None) -> None:
    """Remove the listeners of an Envoy whose token is refused, and make its routes refuse every request.

    Replacing the routes stops requests on connections that are still open. The responses reveal nothing to that Envoy:
    they contain only resource names that it has sent itself.
    """
    clock = asyncio.get_running_loop().time
    closed = set[str]()
    session.withdraw_all(clock())
    with suppress(TimeoutError):
        async with asyncio.timeout(CLOSING_S):
            while True:
                if request is not None and (asked := protos.asked(request, is_delta)).kind in (LISTENERS, ROUTES):
                    session.receive(asked, clock())
                if names := sorted(session.routes_asked() - closed)[: CLOSED_ROUTES_MAX - len(closed)]:
                    closed.update(names)
                    session.want(await in_essential_thread(closed_routes, names), clock())
                for update in list(session.updates(clock())):
                    await stream.send_message(protos.response(update, is_delta))
                await get_scheduler().wait_turn()
                if (data := await stream.recv_message()) is None:
                    return
                request = abridged(data, is_delta)


@dataclass
class _TokenCheck:
    """The check of the ACL token that an Envoy started by hand presents on its ADS stream.

    This token only authorizes the stream. Leaf certificates are requested with the token of the proxy's registration.
    """

    envoys: Envoys
    proxy_id: str
    token: str = field(repr=False)
    known: Known = field(init=False)  # set by `authorize_stream`

    async def authorize_stream(self) -> str:
        """Check that the token may act as the proxy's service, and return the name of that service.

        Raises Denied if it may not. An unknown proxy ID raises NotFound only if the token has `node:write` on this
        node. Other tokens get Denied, so that they cannot learn which proxies exist.
        """
        envoys = self.envoys
        shown = repr(self.proxy_id[:128])
        self.known = await envoys.rights_of(Caller(self._in_force))
        can = self.known.can
        row = envoys.proxy(self.proxy_id)
        if not (can.service_write(service_of(row)) if row else can.node_write(envoys.local.node)):
            raise Denied(f"{DENIED}: the token is not that of a proxy {shown} of this agent")
        if row is None:
            raise NotFound(f"no sidecar or gateway {shown} is registered with this agent")
        self._service = service_of(row)
        envoys.configs.revocations.accepted(self.proxy_id, self._in_force)
        return self._service

    async def must_close(self) -> bool:
        """Return whether Envoy must close its listeners because the servers refuse its token.

        A denial by `acl.down_policy`, while no server responds, is not such a refusal.
        """
        return await self.envoys.configs.revocations.must_close(self.proxy_id, self._in_force)

    async def watch(self, feed: Feed) -> None:
        """Watch the stream's ACL token, and copy its current permissions to `feed.process_token`.

        Raises Denied as soon as the servers refuse the token.
        """
        configs = self.envoys.configs
        changed = asyncio.Event()
        watches = configs.leaves.watches
        configs.tokens.on_change.append(changed.set)
        try:
            while True:
                token = self._in_force
                with watches.following(token, lambda _: changed.set(), of_proxy=True):
                    while token == self._in_force:
                        changed.clear()
                        # A state from before `authorize_stream` may be out of date, so the servers confirm it.
                        if (state := watches.state(token)) and state.can != self.known.can:
                            self._judge(token, await watches.ask(token) or state)
                            feed.process_token = self.known
                            feed.wake()
                        await changed.wait()
        finally:
            configs.tokens.on_change.remove(changed.set)

    def _judge(self, token: str, state: TokenState) -> None:
        if token != self._in_force:
            return  # the agent's default token was replaced while the servers were asked
        self.known = Known(state.can, state.who)
        if reason := state.cannot_act_as(self._service):
            self.envoys.configs.revocations.refused(self.proxy_id, token, state)
            raise Denied(f"{DENIED}: {reason}")

    @property
    def _in_force(self) -> str:
        return self.token or self.envoys.configs.tokens.default


async def resources_of(envoys: Envoys, proxy_id: str) -> Json:
    """Return a proxy's xDS resources for display. Raises Timeout or NotFound.

    If no Envoy is connected for the proxy, return the resources that an Envoy started by hand would get.
    """
    feed = envoys.feed_of(proxy_id)
    if feed is None and (row := envoys.proxy(proxy_id)):
        feed = _feed_of(envoys, partial(_still, envoys, proxy_id, service_of(row)), True, by_hand=True)
        await feed.once(DUMP_S)
    if feed is None:
        raise NotFound(f"no sidecar or gateway {proxy_id} is registered with this agent")
    if (compiled := feed.proxies[proxy_id].compiled) is None:
        raise Timeout("; ".join(one.text for one in feed.refusals(proxy_id)))
    return await asyncio.to_thread(dump, compiled)


def _feed_of(
    envoys: Envoys,
    proxy_ids: Callable[[], list[str] | None],
    is_delta: bool,
    *,
    by_hand: bool = False,
    name: str = "",
) -> Feed:
    is_shared = envoys.is_shared(name)

    def setting() -> Setting:
        config = envoys.config()
        takes_hatches = by_hand or (config.proxy_escape_hatches and not is_shared)
        # Envoy refuses a listener whose log it cannot open.
        flow_log = f"../{name}.flows" if name in envoys.counted else ""
        records = f"../{name}.records" if name in envoys.recorded else ""
        connections = f"../{name}.connections" if name in envoys.reporting and weak_feed.resets else ""
        address = config.advertise_addr or config.bind_addr
        return Setting(
            by_hand,
            takes_hatches,
            config.node_meta,
            envoys.loopbacks,
            flow_log,
            records,
            address,
            not by_hand,
            connections,
            unknown_keys_log=f"../{name}.unknown_keys" if name in envoys.reporting_keys else "",
            allows_resets=weak_feed.allows_resets,
            connections_max=weak_feed.connections_max,
        )

    def predecessor() -> Feed | None:
        older = (one for one in reversed(envoys.feeds) if one.name == name and one.started_s < weak_feed.started_s)
        return next((one for one in older if not one.is_held), None)

    session = Session(is_delta, envoys.updates.add)
    previous = envoys.previous_versions(name) if name else None
    feed = Feed(
        envoys.configs, session, proxy_ids, setting, envoys.compiling, envoys.files, is_shared, previous=previous
    )
    feed.predecessor = predecessor
    weak_feed: Feed = weakref.proxy(feed)  # the feed holds `setting`
    return feed


def _still(envoys: Envoys, proxy_id: str, service: str) -> list[str]:
    """Return `[proxy_id]` if that ID is still a proxy of `service`, and raise NotFound otherwise.

    The ID may since have been registered for another service, whose private key this Envoy must not receive.
    """
    if (row := envoys.proxy(proxy_id)) is None or service_of(row) != service:
        raise NotFound(f"{proxy_id} is no longer a proxy of {service}")
    return [proxy_id]


@contextmanager
def _connected(envoys: Envoys, feed: Feed, by_hand: str) -> Iterator[None]:
    connection = _connection.get()
    connection.feeds += 1
    envoys.feeds[feed] = by_hand
    # The last stream of an Envoy speaks for it, so a draining process that reconnects must not be last.
    for other in list(envoys.feeds):
        if feed.name and other.name == feed.name and other.started_s > feed.started_s:
            envoys.feeds[other] = envoys.feeds.pop(other)
    envoys.started_by_hand(by_hand)
    envoys.changed()
    try:
        yield
    finally:
        connection.feeds -= 1
        del envoys.feeds[feed]
        envoys.changed()


class _LimitedConnection(asyncio.Protocol):
    """A wrapper that adds time, rate and memory limits to grpclib's protocol, which has none."""

    def __init__(self, inner: Any, open_ones: dict[_LimitedConnection, None], is_own: bool) -> None:
        self._inner = inner
        self._open_ones = open_ones
        self._is_own = is_own
        self._input = TokenBucket(rate=BYTES_PER_S, burst=BURST_BYTES * (64 if is_own else 1))
        self._loop = asyncio.get_running_loop()
        self._turns = get_scheduler()
        self._frames = Frames(HEADERS_BYTES_MAX, _PREFACE_BYTES)
        self._waiting = memoryview(b"")
        self._context = copy_context()  # stream tasks inherit this context, not the scheduler's
        self._context.run(_connection.set, self)
        self.feeds = 0
        self._is_stuck = self._is_queued = False

    def connection_made(self, transport: Any) -> None:
        self.transport = transport
        self._open_ones[self] = None
        self._inner.connection_made(transport)
        self._looking = self._loop.call_later(HELLO_S, self._look)
        for oldest in [one for one in self._open_ones if not one.feeds][:-UNAUTHENTICATED_MAX]:
            oldest.transport.abort()

    def connection_lost(self, exc: Exception | None) -> None:
        del self._open_ones[self]
        self._looking.cancel()
        self._inner.connection_lost(exc)
        self._context = Context()

    def pause_writing(self) -> None:
        self._is_stuck = True
        self._inner.pause_writing()

    def resume_writing(self) -> None:
        self._is_stuck = False
        self._inner.resume_writing()
        if self._waiting and not self._is_queued:
            self._queue()

    def data_received(self, data: bytes) -> None:
        if self._input.borrow(self._loop.time(), len(data)) > 0:
            self.transport.abort()
        self._waiting = memoryview(bytes(self._waiting) + data)
        if self._is_queued:
            return
        if self._turns.begin():
            self._go_on()
        else:
            self._queue()

    def _go_on(self) -> None:
        self._is_queued = False
        while self._waiting and not self.transport.is_closing():
            if self._is_stuck:  # otherwise each ping would add an unread reply to the buffer
                self.transport.pause_reading()
                return
            self._handle_frame()
            if self._waiting and not self._turns.has_budget():
                self._queue()
                return
        if not self.transport.is_closing():
            self.transport.resume_reading()

    def _handle_frame(self) -> None:
        try:
            piece, self._waiting = self._frames.cut(self._waiting)
            self._context.run(self._inner.data_received, piece)
            if self.feeds:
                self._frames.data_frames = 0
            if len(self._inner.processor.streams) > STREAMS_MAX or self._frames.data_frames > DATA_FRAMES_MAX:
                self.transport.abort()
        except Exception:  # grpclib and h2 raise many kinds of errors for invalid HTTP/2
            self.transport.abort()

    def _queue(self) -> None:
        """Pause reading until the scheduler gives this connection its next time slice.

        The agent's own Envoys, and connections with an authorized stream, have priority over untrusted clients.
        Priority cannot starve other connections, because each is limited to `BYTES_PER_S` bytes per second.
        """
        if not self.transport.is_closing():
            self._is_queued = True
            self.transport.pause_reading()
            self._turns.queue(self._go_on, of_many=self._is_own or self.feeds > 0)

    def _look(self) -> None:
        """Close the connection unless it has an authorized stream. This check repeats every `HELLO_S` seconds."""
        self._looking = self._loop.call_later(HELLO_S, self._look)
        if not self.feeds:
            self.transport.abort()
