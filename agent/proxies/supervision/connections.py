"""List or close the open connections of this host's sidecars and gateways, for a local caller or for a server.

A server sends such a command from `server/methods/connections.py`, after checking the caller's permissions. The agent
that the caller asked parses each host's response with `read_host`, which treats the response as untrusted.
"""

import asyncio
import time
from collections import Counter, defaultdict
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping
from contextlib import aclosing, suppress
from functools import cache
from typing import TYPE_CHECKING, Any, NamedTuple

from rostra.agent.definitions.proxy_kinds import SIDECAR
from rostra.agent.proxies.envoy.instances import Envoys
from rostra.agent.proxies.envoy.supervision.sockets import Ends, Selection
from rostra.agent.proxies.supervision import idle_connections
from rostra.agent.proxies.supervision.connection_rules import ends_of, other_sockets, peer_name
from rostra.agent.proxies.supervision.denied_connections import BATCH_MAX, configuration_of, observe_reports, reset
from rostra.agent.proxies.xds.filters.open_connections import decode_chain
from rostra.agent.registration.proxy_choice import service_of
from rostra.mesh.fields import Json
from rostra.mesh.flows import UNKNOWN
from rostra.mesh.gateways import GATEWAYS
from rostra.runtime.concurrency.tasks import Tasks
from rostra.runtime.observability import log as _log
from rostra.server.state.engine.rows import ServiceRow
from rostra.wire.bounds import CONNECTIONS_BYTES_MAX
from rostra.wire.errors import RostraError
from rostra.wire.methods.mesh import CONNECTIONS_QUERIES, CONNECTIONS_RESPOND, HostConnections
from rostra.wire.transport.frames import pack, unpack, unpack_first

if TYPE_CHECKING:
    from rostra.agent.proxies.supervision.host import ProxyHost

#: A mesh gateway is left out, because it cannot see who calls.
_KINDS = (SIDECAR, *GATEWAYS)
_AGAIN_S = 1.0
_ROWS_MAX = 1000
_OF_REPORT = ("direction", "source", "destination", "peer", "open", "bytes_sent", "bytes_received")
COLUMNS = ("Proxy", "Direction", "Source", "Destination", "Peer", "Open", "BytesSent", "BytesReceived")
#: See `FlowCollector.callers`.
_Callers = Callable[[], Awaitable[Mapping[str, tuple[str, str]]]]
log = _log.get("agent.proxies")


class Host(NamedTuple):
    """One host's list of open connections.

    `rows` describes the connections, and may be truncated. `open` is their total number, including any that `rows`
    omits. `silent` lists the proxies that did not respond. `of_envoy` lists the requested proxies that run on
    an Envoy that does not report its connections, or that has idle ones which may match but whose caller is unknown.
    """

    open: int
    silent: tuple[str, ...]
    of_envoy: tuple[str, ...]
    rows: tuple[tuple[Any, ...], ...]


def local_proxies(agent: ProxyHost) -> list[ServiceRow]:
    return [one.row for _, one in sorted(agent.local.with_draining.items()) if one.row.kind in _KINDS]


async def ask_proxies(agent: ProxyHost, source: str, destination: str, ends: bool, may: Callable[[str], bool]) -> Host:
    """List the connections from `source` to `destination`, and close them if `ends` is true.

    Only proxies for which `may(service_name)` is true are asked.
    """
    proxies = [row for row in local_proxies(agent) if may(service_of(row))]
    return await connections_of(agent.envoys, proxies, source, destination, ends, agent.flows.callers)


async def connections_of(
    envoys: Envoys,
    proxies: list[ServiceRow],
    source: str = "",
    destination: str = "",
    ends: bool = False,
    callers: _Callers | None = None,
) -> Host:
    """List or close the connections of these proxies, as `ask_proxies` does. Idle ones in Envoy need `callers`."""
    named = {source.lower(), destination.lower()} - {"", "*"}
    sidecars = [row for row in proxies if row.kind == SIDECAR]
    ids = [row.id for row in sidecars if envoys.runs_builtin(row.id) or not envoys.feed_of(row.id)]
    feeds = {row.id: feed for row in proxies if (feed := envoys.feed_of(row.id))}
    reporting = {proxy_id for proxy_id, feed in feeds.items() if feed.resets}
    concerned = [row.id for row in proxies if not named or service_of(row).lower() in named]
    of_envoy = [proxy_id for proxy_id in concerned if proxy_id in feeds and proxy_id not in reporting]

    async def ask(proxy_id: str) -> list[dict[str, Any]] | None:
        commands = envoys.configs.commands(proxy_id)
        return await commands.give({"Source": source, "Destination": destination, "End": ends}) if commands else None

    of_builtin = asyncio.gather(*map(ask, ids))
    replies, reported = await asyncio.gather(
        of_builtin, ask_envoys(envoys, reporting, source, destination, ends, callers)
    )
    of_envoy += sorted(reported.undecided) if reported else ()
    told = dict(zip(ids, replies))
    silent = {i for i in ids if told[i] is None} | (reporting if reported is None else set())
    own = [(i, *(row[key] for key in _OF_REPORT)) for i in ids for one in told[i] or () for row in one["connections"]]
    rows: list[Any] = [row for row in (*own, *(reported.rows if reported else ())) if _is_row(row)]
    return Host(sum(row[5] for row in rows), tuple(sorted(silent)), tuple(of_envoy), tuple(rows))


async def serve_connection_commands(agent: ProxyHost) -> None:
    """Run the servers' commands to list or close connections, until cancelled.

    The RPC stream that delivers the commands is opened only once this host has a proxy.
    """
    has_proxy = asyncio.Event()
    local = agent.local

    def look_at(service_ids: Iterable[str]) -> None:
        if any(i in local.with_draining and local.with_draining[i].row.kind in _KINDS for i in service_ids):
            has_proxy.set()

    remove = local.on_change(lambda: look_at(local.last_change.proxies))
    try:
        look_at(local.with_draining)
        await has_proxy.wait()
    finally:
        remove()
    async with Tasks("agent.connections") as tasks:
        while True:
            with suppress(RostraError):  # meanwhile, results list this host as silent
                async with aclosing(agent.servers.download(CONNECTIONS_QUERIES, {})) as commands:
                    async for command in commands:
                        tasks.start("obey an order about connections", _obey(agent, *unpack(command)[:5]))
            await asyncio.sleep(_AGAIN_S)


async def _obey(agent: ProxyHost, number: int, source: str, destination: str, ends: bool, services: list[str]) -> None:
    host = await ask_proxies(agent, source, destination, ends, set(services).__contains__)
    about_max, rows_max = CONNECTIONS_BYTES_MAX
    about = pack((host.open, *(unpack(_as_fit(ids, about_max // 2 - 16)) for ids in (host.silent, host.of_envoy))))
    with suppress(RostraError):
        told: HostConnections = {"id": number, "about": about, "rows": _as_fit(host.rows[:_ROWS_MAX], rows_max)}
        await agent.servers.call(CONNECTIONS_RESPOND, told, once=True)


def _as_fit(items: tuple[object, ...], bytes_max: int) -> bytes:
    while len(packed := pack(items)) > bytes_max:
        items = items[: len(items) * 3 // 4]
    return packed


def read_host(about: bytes | None, rows: bytes | None) -> Host | None:
    """Parse a host's response. Return None if it is missing or malformed."""
    with suppress(ValueError):
        match unpack_first(about or b""), unpack_first(rows) if rows else ():
            case [int(count), [*silent], [*of_envoy], *_], [*listed] if not count >> 48:
                if all(type(one) is str for one in (*silent, *of_envoy)) and all(map(_is_row, listed)):
                    return Host(count, tuple(silent), tuple(of_envoy), tuple(listed))
    return None


def _is_row(row: object) -> bool:
    match row:
        case [str(), str(), str(), str(), str(), int(count), int(sent), int(received), *_]:
            return not (count >> 24 or (sent | received) >> 63)
    return False


# List or close the connections of sidecars and gateways in Envoy, for `rostra connections`.
#
# They are found in Envoy's periodic reports. Those omit idle HTTP connections: see `idle_connections.py`.


class _Found(NamedTuple):
    """Rows of `COLUMNS`, and the proxies with a further connection that may match."""

    rows: list[tuple[Any, ...]]
    undecided: set[str]


async def ask_envoys(
    envoys: Envoys, proxy_ids: Collection[str], source: str, destination: str, closes: bool, callers: _Callers | None
) -> _Found | None:
    """Return the matching connections of these proxies, and close them if `closes`.

    Return None if the reset fails.
    """
    if not proxy_ids:
        return _Found([], set())
    asked_us = time.time_ns() // 1000
    streams = dict[tuple[Ends, str], tuple[tuple[str, ...], int, int]]()
    both_sockets = set[Ends]()
    busy = set[Ends]()
    listeners = idle_connections.http_listeners(envoys, proxy_ids) if callers else {}
    opened_before = await asyncio.to_thread(idle_connections.accepted_at, listeners)

    @cache
    def selected(encoded: str, uri: str) -> tuple[str, ...]:
        chain = decode_chain(encoded)
        current = configuration_of(envoys, chain.proxy_id) if chain.proxy_id in proxy_ids else None
        peer = peer_name(current.snapshot, uri) if current else ""
        names = (peer, chain.destination) if chain.destination else (chain.service, peer)
        matches = all(map(_matches, (source, destination), names))
        return (chain.proxy_id, chain.direction, *names) if peer and matches else ()

    def observe(report: Json) -> None:
        busy.add(ends_of(report))
        row = selected(report["chain"], report.get("caller") or report.get("callee") or "")
        # A client may already have reconnected, because the proxy at the other end was faster.
        if row and int(report["start"]) <= asked_us and len(streams) < BATCH_MAX:
            is_outbound = "callee" in report
            ends = ends_of(report, of_upstream=is_outbound)
            to_mesh, from_mesh = ("received", "sent") if is_outbound else ("sent", "received")
            streams[ends, report["start"]] = (*row, ends[1][0]), int(report[to_mesh]), int(report[from_mesh])
            both_sockets.update(other_sockets([report]))

    await observe_reports(envoys, observe)
    connections = {ends: stream[0] for (ends, _), stream in streams.items()}
    undecided = set[str]()
    if callers and opened_before:
        still_open = await asyncio.to_thread(idle_connections.accepted_at, listeners)
        idle = {ends: one for ends, one in still_open.items() if ends in opened_before and ends not in busy}
        for ends, one in (await asyncio.to_thread(idle_connections.identified, idle, await callers())).items():
            pairs = (source, one.source), (destination, one.destination)
            if all(_matches(wanted, name) for wanted, name in pairs):
                connections[ends] = (*one, ends[1][0])
            elif all(name == UNKNOWN or _matches(wanted, name) for wanted, name in pairs):
                undecided.add(one.proxy_id)
    if closes and connections:
        if await reset(envoys, Selection(both_sockets | connections.keys())) is None:
            return None
        log.warn("connections closed by an operator", connections=len(connections), source=source, to=destination)
    sizes = defaultdict[tuple[str, ...], Counter[str]](Counter)
    for row, sent, received in streams.values():
        sizes[row].update(sent=sent, received=received)
    counts = Counter(connections.values())
    return _Found(
        [(*row, counts[row], sizes[row]["sent"], sizes[row]["received"]) for row in sorted(counts)], undecided
    )


def _matches(wanted: str, name: str) -> bool:
    return wanted.lower() in ("", "*", name.lower())
