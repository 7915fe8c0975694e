"""The agent's HTTP server: its listeners, its router, and common limits and error handling.

A request is read completely (up to a size limit), routed, and handled within a deadline. `agent/http/errors.py` maps a
handler's exceptions to statuses. A blocking query ends when its client disconnects. The server listens on TCP, TLS and
Unix sockets.
"""

import asyncio
import os
import ssl
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Any
from urllib.parse import unquote

from msgspec.structs import replace

from rostra.agent.cluster.caching.cache import Results
from rostra.agent.context import Agent
from rostra.agent.http.admission.access import READS, AccessRules
from rostra.agent.http.admission.permissions import anybody, at_servers, check_permissions, for_peer, owner
from rostra.agent.http.admission.rate_limit import (
    DENIED_PER_SECOND,
    AuthThrottle,
    BlockingQueryLimit,
    RequestRateLimit,
    RpcRateLimit,
    TooManyRequests,
)
from rostra.agent.http.blocking.driver import run_handler
from rostra.agent.http.blocking.interrupt import blocking_answer, while_allowed
from rostra.agent.http.blocking.lock_clients import LockClients, may_monitor_lock
from rostra.agent.http.blocking.offline_reads import STORED_PATHS, OfflineReads
from rostra.agent.http.consul_api import respond
from rostra.agent.http.datacenter import agent_for
from rostra.agent.http.errors import (
    OUTCOME_HEADER,
    HttpError,
    UnknownSecret,
    as_write_error,
    blame_default_token,
    error_response,
    outcome,
)
from rostra.agent.http.fast_path.fast_reads import FastReads
from rostra.agent.http.fast_path.fast_writes import FastWrites
from rostra.agent.http.fast_path.first_reads import FirstReads
from rostra.agent.http.parameters import add_warning, check_parameters, warning
from rostra.agent.http.protocol.compression import BYTES_MIN as COMPRESSED_BYTES_MIN
from rostra.agent.http.protocol.compression import Compression
from rostra.agent.http.protocol.indent import indented
from rostra.agent.http.protocol.parser import MalformedRequest, RequestHead
from rostra.agent.http.protocol.reply import WRITE_BYTES, WriteScheduler, encode_response
from rostra.agent.http.reading.large_reads import LargeReads, client_of
from rostra.agent.http.revocations import warn_of_secondaries
from rostra.agent.http.routing import (
    JSON_TYPE,
    Request,
    Response,
    Route,
    Router,
    check_escapes,
)
from rostra.agent.http.server import sockets
from rostra.agent.http.server.connection import Connection, ServerParts
from rostra.agent.http.server.foreign_pages import ForeignPages
from rostra.agent.http.server.not_found import clean_path, moved, no_endpoint, origin_form, other_method
from rostra.agent.http.server.open_connections import OpenConnections
from rostra.agent.http.server.static_files import StaticFiles
from rostra.agent.settings.table import Config
from rostra.agent.views import translate
from rostra.runtime.concurrency.slices import each_in_slices, joined, work_queue
from rostra.runtime.concurrency.tasks import Tasks
from rostra.runtime.network.web_pages import is_browser
from rostra.runtime.observability.log import RateLimited, get
from rostra.runtime.observability.metrics import Histogram
from rostra.runtime.process import stored_sockets
from rostra.runtime.tls import listener as tls_port
from rostra.wire.errors import Denied
from rostra.wire.reasons import Reason

log = get("http")

REQUEST_S = 30.0
#: The time that a typical read takes until it first waits.
READ_STEP_S = 0.00005
#: Refusals are logged at most this often for each address, with a count of those skipped.
REFUSED_EVERY_S = 1.0
PATH_SHOWN_MAX = 200
#: Routes that are also timed under Consul's metric names, for existing dashboards.
_CONSULS = {"PUT /v1/kv/{key}": "kvs.apply", "PUT /v1/txn": "txn.apply"}
#: Time limit for receiving and processing a streamed request body.
BODY_S = 3600.0
#: How long a stop waits for writes. A restart's deadline (`stored_sockets.py`) runs meanwhile, so no lease grows.
FINISH_WRITES_S = 5.0
#: How long a stop waits for anything else.
GRACE_S = 0.3

_BLOCKS = frozenset(("index", "hash", "wait"))


class HttpServer:
    def __init__(self, agent: Agent, *, routes: Iterable[Route]) -> None:
        self._agent = agent
        self._routes = list(routes)
        self.write_scheduler = WriteScheduler()
        self._deadlines = Deadlines()
        self._large_reads = LargeReads(agent.servers, self._deadlines.postpone)
        self._unknown_token_throttle = AuthThrottle()
        self._denied_throttle = AuthThrottle(per_second=DENIED_PER_SECOND)
        self._refusals = RateLimited(log, REFUSED_EVERY_S)
        self.fast_reads = FastReads(agent.results, agent.metrics)
        self._tasks = Tasks("http")
        self._handshakes = Tasks("https")
        extend_deadline = partial(self._deadlines.extend, REQUEST_S)
        self.lock_clients = LockClients(
            agent.contact, self._tasks, self._results_of, self.fast_reads.clear, agent.known_locks, extend_deadline
        )
        self._histograms: dict[str, Histogram] = {}
        self.first_reads = FirstReads(agent, self._routes, self.fast_reads, self._histogram)
        self.fast_writes = FastWrites(agent.servers, self._refused, self._histogram("PUT /v1/kv/{key}"))
        agent.tokens.on_change.append(self._clear_fast_path)
        self.connections = OpenConnections()
        self._blocking_queries = BlockingQueryLimit(self.connections.evict_half_closed_among)
        self._compression = Compression()
        self._static_files = StaticFiles()
        self.foreign_pages = ForeignPages(agent)
        parts = ServerParts(
            self.handle,
            self.connections,
            self.fast_reads,
            self.first_reads,
            self.fast_writes,
            self.write_scheduler,
            agent.metrics,
        )
        self._new_connection = partial(Connection, parts)
        self._listeners: list[asyncio.Server] = []
        self._closers: dict[tuple[str, int], Callable[[], object]] = {}
        self._unix_paths: list[str] = []
        self._offline = agent.offline if agent.offline and agent.offline.is_enabled else None
        self._offline_reads = (
            OfflineReads(agent, self._offline, self.fast_reads, self.first_reads) if self._offline else None
        )
        if self._offline_reads is not None:
            self._tasks.supervise("move reads to the stored state", self._offline_reads.run)
        self._measure()
        self.follow(agent.config)

    def _measure(self) -> None:
        metrics = self._agent.metrics
        metrics.gauge("http.connections", lambda: float(len(self.connections.all)))
        metrics.gauge("http.hot.bytes", lambda: float(self.fast_reads.answers.size))

    def follow(self, config: Config) -> None:
        """Apply the HTTP settings of `config`: access rules, rate limits, size limits and response headers."""
        headers = {"X-Consul-Default-ACL-Policy": config.acl_default_policy, **config.http_response_headers}
        if config.translate_wan_addrs:
            headers[translate.HEADER] = "true"
        self._access = AccessRules(
            config.http_block_endpoints, config.allow_write_http_from, headers, config.mesh_enabled
        )
        self.first_reads.follow(config.http_block_endpoints, headers)
        self.foreign_pages.follow(config)
        self.connections.per_client_max = config.http_max_conns_per_client
        is_limited = config.request_limits == "enforcing"
        self._rates = RequestRateLimit(config.read_rate, config.write_rate) if is_limited else RequestRateLimit(0, 0)
        self._rpc_rate = RpcRateLimit(config.rpc_rate, config.rpc_max_burst)
        self._blocking_queries.most = config.watches_per_token
        longest_s = max(config.default_query_time_s, config.max_query_time_s)
        self._blocking_s = longest_s * 17 / 16 + REQUEST_S  # a sixteenth is added as jitter
        value = config.kv_max_value_bytes
        transaction = config.txn_max_bytes
        sizes = {"/v1/kv/{key}": value, "/v1/txn": max(value, transaction)}
        self._router = Router(replace(r, body_bytes_max=sizes[r.path]) if r.path in sizes else r for r in self._routes)
        self._clear_fast_path()
        self._update_fast_path()
        self._agent.fast_path.follow(config)

    def _update_fast_path(self) -> None:
        """Enable or disable the fast path, which answers repeated requests without parsing them.

        The fast path is disabled if a rate limit is set. An access rule that could refuse a KV request disables it for
        writes only.
        """
        self.fast_reads.enabled = self._rates.is_open and self._rpc_rate.is_open
        self.fast_writes.enabled = self.fast_reads.enabled and self._access.is_open

    def _clear_fast_path(self) -> None:
        """Drop the fast path's cached responses, which reflect the previous headers and default token."""
        self.fast_reads.clear()
        self.first_reads.clear()
        self.fast_writes.clear()

    # -- life -----------------------------------------------------------------------------------------------------

    async def listen_tcp(
        self, host: str, port: int, *, tls: ssl.SSLContext | None = None, sock: Any = None, handshake_s: float = 0.0
    ) -> tuple[str, int]:
        """Listen on `host:port` (0: any free port), or on the bound socket `sock`. Return the bound address."""
        loop = asyncio.get_running_loop()
        sock = sock or stored_sockets.claim("http", host, port)
        sock = sock or sockets.listen_tcp(host, port)
        sockets.set_connection_options(sock)  # a stored socket may be from a release that did not set them
        bound: tuple[str, int] = sock.getsockname()[:2]
        if tls is not None:
            serving = self._tasks.supervise(
                f"HTTPS on {host}:{port}",
                lambda: tls_port.serve(sock, tls, self._new_connection, handshake_s, self._handshakes),
            )
            serving.add_done_callback(lambda _: sock.close())
            self._closers[host, port] = serving.cancel
            return bound
        listener = await loop.create_server(self._new_connection, sock=sock, backlog=sockets.BACKLOG)
        self._listeners.append(listener)
        self._closers[host, port] = listener.close
        return bound

    def stop_listening(self, host: str, port: int) -> None:
        """Close a listener of `listen_tcp`. Its connections stay open."""
        self._closers.pop((host, port))()

    async def listen_unix(self, path: str, *, mode: int = 0o660, owner: tuple[str, str] = ("", "")) -> None:
        """Listen on a Unix socket. Raises like `sockets.listen_unix`."""
        sock = stored_sockets.claim("http", path, 0) or sockets.listen_unix(path, mode, owner)
        loop = asyncio.get_running_loop()
        self._listeners.append(await loop.create_server(self._new_connection, sock=sock, backlog=sockets.BACKLOG))
        self._unix_paths.append(path)

    async def finish_writes(self, timeout_s: float = FINISH_WRITES_S, *, grace_s: float = GRACE_S) -> None:
        """Stop accepting, and wait for the writes that are under way. Call `close` afterwards.

        A request that has yet to arrive gets `grace_s` to turn out to be a write. Blocking queries keep waiting, and
        lock holders among them are still failed when their lease expires.
        """
        await self._stop_accepting(grace_s)
        await self.connections.finish_writes(timeout_s, grace_s)

    async def _stop_accepting(self, handshake_s: float) -> None:
        for close in self._closers.values():
            close()
        for listener in self._listeners:
            listener.close()
        await self._handshakes.finish(handshake_s)
        await asyncio.sleep(0)  # a connection is made one turn after it was accepted

    async def close(self, timeout_s: float = 5.0) -> None:
        """Stop accepting, give handshakes and then requests `timeout_s` to finish, and close all connections."""
        await self._stop_accepting(timeout_s)
        await self._tasks.stop(timeout_s)
        self.first_reads.clear()
        await self.fast_reads.close()
        await self.connections.close(timeout_s)
        await self._large_reads.tasks.stop()
        self._deadlines.stop()
        for path in self._unix_paths:
            with suppress(FileNotFoundError):
                os.unlink(path)

    # -- one request ----------------------------------------------------------------------------------------------

    async def handle(self, connection: Connection, head: RequestHead) -> Response:
        """Return the response to one request. Raises only on cancellation or a lost connection."""
        started = time.perf_counter()
        if head.method in READS:  # writes go first under load
            await connection.scheduler.wait_turn(READ_STEP_S)
        name = "unknown"
        self._deadlines.begin(REQUEST_S)
        try:
            response, name = await self._respond(connection, head)
        except asyncio.CancelledError:
            if not self._deadlines.expired():
                raise
            response = _failed(TimeoutError(), head.method)
            head.keep_alive = False
        except ConnectionError:
            raise
        except Exception as e:
            response = await self._respond_to_error(connection, head, e)
        finally:
            self._deadlines.end()
        response.headers = response.headers | self._access.headers
        if response.fast_path is not None:  # while `keep_alive` depends only on the request's bytes
            self._remember(head, response)
        if connection.is_ending or head.awaits_continue or (response.pieces is not None and not head.is_http_11):
            head.keep_alive = False
        self._histogram(name).add((time.perf_counter() - started) * 1000.0)
        return response

    def _remember(self, head: RequestHead, response: Response) -> None:
        if head.raw:
            if head.method == "PUT":
                self.fast_writes.remember(head, response)
            elif head.method == "GET" and head.body_bytes == 0:
                self.fast_reads.remember(head, response)
                if response.fast_path.plain is not None:
                    self.first_reads.remember(head, *response.fast_path.plain)

    async def _respond_to_error(self, connection: Connection, head: RequestHead, error: Exception) -> Response:
        """Return the response to `error`. A refusal is logged, and delayed if its client is refused often."""
        response = _failed(error, head.method)
        if isinstance(error, _CloseAfter):
            head.keep_alive = False
        elif isinstance(error, TooManyRequests):
            self._agent.metrics.count("http.requests.refused")
        elif response.status == 403 or isinstance(error, UnknownSecret):
            self._note_refusal(connection.client, f"{head.method} {head.target.partition('?')[0]}", response)
            if connection.remote:
                is_guess = isinstance(error, Denied) and error.reason is Reason.UNKNOWN_TOKEN
                is_guess |= isinstance(error, UnknownSecret)
                throttle = self._unknown_token_throttle if is_guess else self._denied_throttle
                await asyncio.sleep(throttle.wait_s(connection.remote))
        return response

    async def _respond(self, connection: Connection, head: RequestHead) -> tuple[Response, str]:
        """Route the request and read its body. Return the response, and the route's name for metrics."""
        method = head.method
        target = head.target if head.target.startswith("/") else origin_form(head.target)
        raw_path = target.partition("?")[0]
        path = _decoded(raw_path) if "%" in raw_path else raw_path
        if "//" in path or "/." in path:
            clean = clean_path(path)
            if clean != path:
                return moved(method, clean, target), "redirect"
        remote = connection.remote
        self._access.check(method, path, remote)
        match = self._router.find(raw_path)
        if match is None:
            if method in ("GET", "HEAD") and path.split("/")[1] in ("", "ui") and self._agent.config.has_web_ui:
                return await self._static_files.answer(path, head.headers), "ui"
            return no_endpoint(method, path), "unknown"
        if match.redirect:
            return moved(method, match.redirect, target), "redirect"
        route = match.routes.get(method)
        if route is None:
            return other_method(method, match), "unknown"
        is_streamed = route.streams == "body"
        body = b"" if head.body_bytes == 0 or is_streamed else await self._come(_read_body(connection, head, route))
        request = Request(
            method,
            target,
            headers=head.headers,
            body=body,
            params=match.params,
            remote=remote,
            default_token=self._agent.tokens.default,
            large_reads=self._large_reads if method in READS else None,
            connection=connection,
        )
        headers = head.headers
        may_be_browser = (  # without a call, for the sake of all other clients
            "Origin" in headers
            or "Sec-Fetch-Site" in headers
            or "Accept-Language" in headers
            or ("User-Agent" in headers and "Mozilla/" in headers["User-Agent"])
        )
        if may_be_browser and is_browser(headers):
            head.raw = b""  # the fast path would repeat the response on any listener, and for other tokens
            await self.foreign_pages.check(connection, request)
        if route.root == "only" or (not remote and (route.trusts_owner or route.root)):
            route = for_peer(route, request, self._agent.config)
        if is_streamed:
            request.pieces = self._pieces(connection, head, route)
        if may_monitor_lock(request, route) and self._needs_servers(request, route):
            response = await self.lock_clients.serve(request, partial(self._serve, connection, request, route))
        else:
            response = await self._serve(connection, request, route)
        return response, f"{method} {route.path}"

    def _results_of(self, datacenter: str) -> Results:
        site = self._agent.datacenters.known_site(datacenter)
        return self._agent.results if site is None else site.results

    def _needs_servers(self, request: Request, route: Route) -> bool:
        """Return whether a request about keys or sessions depends on this cluster's servers."""
        return True

    async def _serve(self, connection: Connection, request: Request, route: Route) -> Response:
        """Apply the limits on clients, choose the datacenter, and run the route."""
        if not self._rates.is_open and request.remote:
            self._rates.check(request.method, request.remote, request.own_token)
        check_parameters(request, route)
        agent = await self._apply_parameters(request, route) if request.query else self._agent
        try:
            if request.remote and request.blocks:
                with self._blocking_queries.place(request.token, connection):
                    response = await respond(request, route, agent, self._allowed_answer)
            else:
                response = await respond(request, route, agent, self._allowed_answer)
        except (HttpError, Denied) as e:
            is_refusal = isinstance(e, Denied) or e.status == 403
            if is_refusal and self._offline is not None and route.may is at_servers and agent is self._agent:
                is_unknown = isinstance(e, Denied) and e.reason is Reason.UNKNOWN_TOKEN and route.path in STORED_PATHS
                await self._offline.tokens.commit_refusal(request.token, is_unknown=is_unknown)
            if is_refusal and route.if_refused and (instead := await route.if_refused(request, self._agent)):
                return instead
            is_the_agents = request.default_token and not request.own_token and route.may is not anybody
            raise blame_default_token(e) if is_the_agents else e from None
        return await self._finish(request, route, agent, response)

    async def _apply_parameters(self, request: Request, route: Route) -> Agent:
        """Note whether the request is a blocking query, and return the agent of the datacenter that it names."""
        request.may_block = not _BLOCKS.isdisjoint(request.query.names())
        if request.may_block:
            request.blocks = _blocks(request)
            self._deadlines.extend(self._blocking_s)
        return await agent_for(request, route, self._agent)

    async def _finish(self, request: Request, route: Route, agent: Agent, response: Response) -> Response:
        """Add warnings to a handler's response, and encode it as the client has asked."""
        if request.default_token != self._agent.tokens.default:
            response.fast_path = None  # the default token changed during the request
        elif (route.method, route.path) == ("PUT", "/v1/kv/{key}") and not request.query and not request.ignored:
            response.fast_path = request.caller
        response.is_shareable = route.shares_responses and bool(request.own_token)
        if response.pieces is not None:
            assert route.streams == "answer", route.path
            response.body = await anext(response.pieces, b"")
        if request.ignored:
            add_warning(response, warning(request.ignored))
        if request.revoked:
            await warn_of_secondaries(request, agent, response)
        if request.query.has("pretty") and response.headers.get("Content-Type") == JSON_TYPE:
            response.body = await joined([piece async for piece in each_in_slices(indented(response.body))])
        if len(response.body) >= COMPRESSED_BYTES_MIN and response.pieces is None:
            await self._compression.apply(response, request.headers.get("Accept-Encoding", ""))
        if len(response.body) > WRITE_BYTES:
            response.while_sent = self._large_reads.queue.sending(client_of(request, route), response.body)
        return response

    async def _allowed_answer(self, request: Request, route: Route, agent: Agent) -> Response:
        """Check the RPC rate limit and the caller's permissions, and run the handler.

        During a blocking query, the caller's permissions may change, and so may the service that the requested ID
        belongs to. The permissions are therefore checked again when the query returns.
        """
        may = route.may
        if not self._rpc_rate.is_open:
            self._rpc_rate.check(request, route.path)
        if self._offline is not None:
            self._offline.tokens.note_presented(request.own_token)
        await check_permissions(request, agent, may)
        if self._offline_reads and route.path in STORED_PATHS and route.method == "GET" and agent is self._agent:
            return await self._offline_reads.serve(request, route)
        if may in (at_servers, anybody, owner):
            return await run_handler(request, route, agent)
        if agent.authorize is None:
            response = await run_handler(request, route, agent)
            has_waited = agent.authorize is not None  # for a server, which has turned ACLs on
        else:
            work = work_queue()
            waits = work.waits
            response = await (blocking_answer if request.blocks else run_handler)(request, route, agent)
            has_waited = work.waits != waits
        while (has_waited and route.method == "GET") or request.may_block:
            judged = request.can
            await check_permissions(request, agent, may)
            if request.can == judged:
                break
            response = await run_handler(request, route, agent)
        if response.pieces is not None:
            response.pieces = while_allowed(request, agent, may, response.pieces)
        return response

    async def _pieces(self, connection: Connection, head: RequestHead, route: Route) -> AsyncIterator[bytes]:
        """Yield the request body in chunks as it arrives.

        The time limit is `REQUEST_S` seconds per chunk, and `BODY_S` seconds for the whole body.
        """
        until = time.monotonic() + BODY_S
        size = 0
        _expect_body(connection, head, route)
        while piece := await self._come(connection.read_body_piece()):
            size += len(piece)
            if size > route.body_bytes_max:
                raise _too_large(size, route)
            yield piece
            self._deadlines.extend(min(REQUEST_S, until - time.monotonic()))
        self._deadlines.extend(until - time.monotonic())  # processing gets the remaining time

    async def _come(self, body: Awaitable[bytes]) -> bytes:
        """Await the request body or a chunk of it. Raises a 400 if it is malformed or truncated, and a 408 on
        timeout.
        """
        try:
            return await body
        except MalformedRequest as e:
            raise _CloseAfter(400, f"400 Bad Request: {e.reason}, nothing was done") from None
        except asyncio.CancelledError:
            if not self._deadlines.expired():
                raise
            text = f"408 Request Timeout: the body did not arrive within {REQUEST_S:g} s, nothing was done"
            raise _CloseAfter(408, text) from None

    def _note_refusal(self, client: str, request: str, response: Response) -> None:
        """Write a refused request to the process log, rate-limited per client.

        Accepted writes are not logged here, because the servers record them in the audit log.
        """
        reason = response.body.decode(errors="replace")
        shown = request[:PATH_SHOWN_MAX]
        self._refusals.info("refused a request", key=client, client=client or "local", request=shown, reason=reason)

    def _refused(self, error: Exception, client: str, keep_alive: bool) -> bytes:
        """Return the encoded response to a fast-path write that failed."""
        response = _failed(as_write_error(error), "PUT")
        if response.status == 403:
            self._note_refusal(client, "PUT /v1/kv/", response)
        response.headers |= self._access.headers
        return encode_response(response, keep_alive=keep_alive)

    def _histogram(self, name: str) -> Histogram:
        found = self._histograms.get(name)
        if found is None:
            method, _, path = name.partition(" ")
            labels = {"method": method, "path": path.removeprefix("/")} if path else {"method": "", "path": name}
            found = self._histograms[name] = self._agent.metrics.summary("api.http", labels)
            if name in _CONSULS:
                self._agent.metrics.alias(_CONSULS[name], found)
        return found


def _blocks(request: Request) -> bool:
    query = request.query
    return query.get("index") not in ("", "0") or bool(query.get("hash")) or (query.has("cursor") and query.has("wait"))


def _failed(error: BaseException, method: str) -> Response:
    response = error_response(error)
    if method not in READS:
        response.headers = {**response.headers, OUTCOME_HEADER: outcome(error)}
    cause: BaseException | None = error
    while cause is not None:  # break the reference cycle between an error and its future
        cause = cause.with_traceback(None).__context__
    return response


class _CloseAfter(HttpError):
    """An error that closes the connection, because the rest of the request was not read."""


@dataclass(eq=False)
class Deadlines:
    """Enforces request deadlines with one periodic sweep, which is cheaper than a timer for each request."""

    LOOK_S = 1.0
    _due: dict[asyncio.Task[object], float] = field(default_factory=dict)
    _late: set[asyncio.Task[object]] = field(default_factory=set)
    _timer: asyncio.TimerHandle | None = None

    def begin(self, seconds: float) -> None:
        """Set a deadline for the current task: it is cancelled after about `seconds` seconds, unless it calls `end`
        first.
        """
        task = asyncio.current_task()
        assert task is not None
        self._due[task] = time.monotonic() + seconds
        if self._timer is None:
            self._timer = asyncio.get_running_loop().call_later(self.LOOK_S, self._look)

    extend = begin

    def postpone(self, task: asyncio.Task[object] | None, seconds: float) -> None:
        if task in self._due:
            self._due[task] += seconds

    def end(self) -> None:
        task = asyncio.current_task()
        assert task is not None
        self._due.pop(task, None)
        self._late.discard(task)

    def expired(self) -> bool:
        """Return whether the current task was cancelled by its deadline. If so, undo the cancellation."""
        task = asyncio.current_task()
        return task in self._late and task.uncancel() == 0

    def stop(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _look(self) -> None:
        self._timer = None
        now = time.monotonic()
        for task, due in list(self._due.items()):
            if due <= now and task not in self._late:
                self._late.add(task)
                task.cancel()
        if self._due:
            self._timer = asyncio.get_running_loop().call_later(self.LOOK_S, self._look)


def _expect_body(connection: Connection, head: RequestHead, route: Route) -> None:
    if head.body_bytes is not None and head.body_bytes > route.body_bytes_max:
        raise _too_large(head.body_bytes, route)
    if head.awaits_continue and not connection.transport.is_closing():
        head.awaits_continue = False
        connection.transport.write(b"HTTP/1.1 100 Continue\r\n\r\n")


async def _read_body(connection: Connection, head: RequestHead, route: Route) -> bytes:
    _expect_body(connection, head, route)
    body = bytearray()  # a list of very short pieces would take many times their size
    while piece := await connection.read_body_piece():
        body += piece
        if len(body) > route.body_bytes_max:
            raise _too_large(len(body), route)
    return bytes(body)


def _decoded(raw_path: str) -> str:
    """Percent-decode a path. Refuse invalid UTF-8 and unprintable characters, to keep them out of keys and logs."""
    check_escapes(raw_path)
    try:
        path = unquote(raw_path, errors="strict")
    except UnicodeDecodeError:
        raise HttpError(400, "the path is not UTF-8") from None
    if not path.isprintable():
        raise HttpError(400, "the path has unprintable characters")
    return path


def _too_large(size: int, route: Route) -> HttpError:
    text = f"Request body({size} bytes) too large, max size: {route.body_bytes_max} bytes."
    setting = _BOUND_BY.get(route.path)
    return _CloseAfter(413, f"{text} {setting} changes it." if setting else text)


_BOUND_BY = {"/v1/kv/{key}": "limits.kv_max_value_size", "/v1/txn": "limits.txn_max_req_len"}
