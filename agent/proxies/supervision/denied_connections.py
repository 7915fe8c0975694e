"""Close the connections and streams of this host's Envoys that are no longer allowed.

Envoy reports each of them once a second, `connection_rules.py` decides, and Envoy's parent process resets the sockets
(`agent/proxies/envoy/supervision/resets.py`). An Envoy whose parent cannot do that reports nothing. It has its
intentions inside its TCP listeners, and a short drain time.
"""

import asyncio
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from functools import cache, partial

from rostra.acl.intention import ANY
from rostra.agent.proxies.envoy.instances import Envoys
from rostra.agent.proxies.envoy.supervision.resets import request_reset
from rostra.agent.proxies.envoy.supervision.sockets import Address, Ends, Selection, covers
from rostra.agent.proxies.flows.pipes import Pipes
from rostra.agent.proxies.supervision.connection_rules import (
    MALFORMED,
    Authorizer,
    Cause,
    Configuration,
    ends_of,
    other_sockets,
    parse_reports,
)
from rostra.agent.proxies.xds.authorization.rbac import source_suffix
from rostra.agent.proxies.xds.filters.open_connections import Chain, decode_chain
from rostra.agent.proxies.xds.traffic import Switchover
from rostra.agent.registration.proxy_choice import service_of
from rostra.connect_proxy.hot_restart import DRAIN_S
from rostra.connect_proxy.snapshot import Endpoint
from rostra.mesh.fields import Json
from rostra.runtime.concurrency.tasks import Tasks, wait_at_most
from rostra.runtime.network import names
from rostra.runtime.observability import conditions
from rostra.runtime.observability import log as _log
from rostra.wire.values.address import is_address

#: Reports are collected for this long before a reset, because each reset inspects all of Envoy's descriptors.
BATCH_S = 0.1
#: The limit on the connections in one batch.
BATCH_MAX = 65_536
#: Within this time, Envoy reports every open connection and flushes its log.
REPORTED_S = 2.0
LOOK_S = 2.0
_PART = "denied connections of Envoy"
_DRAINING_PART = "drain time of Envoy"

log = _log.get("agent.proxies")


async def close_denied_connections(envoys: Envoys) -> None:
    """Read the reports of this host's Envoys and reset the denied connections, until cancelled."""
    clock = asyncio.get_running_loop().time
    due = dict[Ends, Cause]()
    due_with_them = set[Ends]()
    is_due = asyncio.Event()
    authorizer = Authorizer(partial(configuration_of, envoys), partial(_why_closed, envoys))

    def read(lines: bytes) -> None:
        reports = parse_reports(lines)
        for observer in envoys.on_reports:
            observer(reports)
        if len(due) < BATCH_MAX and (
            denied := stale_connections(envoys, reports)
            | _denied_by_host(envoys, reports)
            | authorizer.denied(reports, clock())
        ):
            due.update(denied)
            due_with_them.update(other for ends, other in other_sockets(reports).items() if ends in denied)
            is_due.set()

    def follow() -> None:
        try:
            pipes.follow({envoys.directory / f"{name}.connections" for name in envoys.running_names})
            envoys.reporting = envoys.names
        except OSError as error:
            problem = f"cannot read Envoy's open connections: {error}"
            conditions.report(_PART, problem, "Fix the error, and reload the agent.", for_s=conditions.EVENT_S)

    pipes = Pipes(read)
    envoys.on_change.insert(0, follow)  # before Envoy is started, because its drain time depends on `reporting`
    try:
        envoys.changed()
        await envoys.is_in_use.wait()
        async with Tasks("agent.proxies") as tasks:
            tasks.supervise("removed listeners of Envoy", partial(_close_idle_connections, envoys))
            while True:
                if await wait_at_most(LOOK_S, is_due.wait()):
                    await asyncio.sleep(BATCH_S)
                    is_due.clear()
                    batch = due.copy()
                    selection = Selection(due_with_them | batch.keys())
                    due.clear()
                    due_with_them.clear()
                    closed = await reset(envoys, selection)
                    for cause, count in Counter(batch[ends] for ends in closed or () if ends in batch).items():
                        log.warn("connections of Envoy closed", **cause._asdict(), connections=count)
                authorizer.forget(envoys.local.with_draining, clock())
                _report_short_drain(envoys)
    finally:
        envoys.on_change.remove(follow)
        pipes.follow(set())


async def observe_reports(envoys: Envoys, observe: Callable[[Json], None]) -> None:
    """Call `observe` at least once with a report of each connection and stream that stays open for `REPORTED_S`."""

    def observer(reports: list[Json]) -> None:
        for report in reports:
            with suppress(*MALFORMED):
                observe(report)

    envoys.on_reports.append(observer)
    try:
        await asyncio.sleep(REPORTED_S)
    finally:
        envoys.on_reports.remove(observer)


async def reset(envoys: Envoys, selection: Selection, only: str = "") -> set[Ends] | None:
    """Reset connections in all Envoys, or in the one named `only`. Return them, or None after reporting a failure."""
    running = {feed.name for feed in envoys.feeds if feed.resets} & envoys.running_names

    async def in_envoy(name: str) -> set[Ends] | None:
        try:
            return await request_reset(envoys.directory / name, selection)
        except OSError as error:
            problem = f"cannot reset connections of the Envoy {name}: {str(error) or 'timed out'}"
            remedy = "The agent retries. If this lasts, restart rostra-proxies.service, or the agent if it runs Envoy."
            conditions.report(_PART, problem, remedy, for_s=DRAIN_S)
            return None

    results = await asyncio.gather(*(in_envoy(name) for name in running if only in ("", name)))
    return None if None in results else {ends for closed in results for ends in closed or ()}


def configuration_of(envoys: Envoys, proxy_id: str) -> Configuration | None:
    """Return the configuration that was last compiled for a proxy, or None if there is none."""
    feds = [fed for feed in reversed(envoys.feeds) if (fed := feed.all_proxies.get(proxy_id))]
    for fed in feds:
        if fed.view and fed.compiled:
            others = tuple(one.compiled.chains for one in feds if one.compiled and one.scope != fed.scope)
            return Configuration(fed.view.snapshot, fed.view.traffic, fed.compiled.chains, others, fed.compiled_s)
    return None


def _denied_by_host(envoys: Envoys, reports: list[Json]) -> dict[Ends, Cause]:
    """Return the connections that a host deny covers at proxies without a configuration. `Authorizer` has the rest."""
    denies = envoys.configs.host_denies.current
    found = {}
    for report in reports if denies else ():
        with suppress(*MALFORMED):
            chain = decode_chain(report["chain"])
            if chain.destination and configuration_of(envoys, chain.proxy_id) is None:
                for deny in denies:
                    is_from = deny.source == ANY or report["caller"].endswith(source_suffix(deny.source))
                    if is_from and deny.covers(destination=chain.destination):
                        found[ends_of(report)] = Cause(chain.proxy_id, f"host deny {deny}", deny.source)
    return found


def _why_closed(envoys: Envoys, chain: Chain) -> str:
    """Return why a chain's proxy must have no connections, or "". No later deny would reach those that it kept."""
    if chain.proxy_id in envoys.configs.revocations.closed:
        return "the proxy's token is refused"
    row = envoys.proxy(chain.proxy_id)
    if row is None or service_of(row).lower() != chain.service.lower():
        return "the proxy was deregistered"
    if envoys.is_decided and not envoys.name_of(chain.proxy_id):
        return "another proxy has taken over"
    return ""


def _report_short_drain(envoys: Envoys) -> None:
    newest = {feed.name: feed for feed in envoys.feeds}
    found = (feed.short_drain for feed in newest.values())
    if short := next((one for one in found if one and one.remedy), None):
        conditions.report(_DRAINING_PART, short.problem, short.remedy)
    else:
        conditions.clear(_DRAINING_PART)


async def _close_idle_connections(envoys: Envoys) -> None:
    """Close the idle HTTP connections of each listener `DRAIN_S` after its removal, until cancelled.

    Envoy does not report such connections, and their next request would find no cluster.
    """
    clock = asyncio.get_running_loop().time
    last_seen = dict[tuple[str, Address], float]()
    busy = set[Ends]()
    while True:
        await asyncio.sleep(LOOK_S)
        is_due = any(clock() - seen_s > DRAIN_S for seen_s in last_seen.values())
        if is_due:
            await observe_reports(envoys, lambda report: busy.add(ends_of(report)))
        current = set(_listeners(envoys))
        last_seen |= dict.fromkeys(current, clock())
        removed = [key for key, seen_s in last_seen.items() if is_due and clock() - seen_s > DRAIN_S]
        for name, address in removed:
            del last_seen[name, address]
            used = (other for its, other in _listeners(envoys) if its == name)
            is_known = not any(feed.session.unknown for feed in envoys.feeds if feed.name == name)
            if is_known and not any(covers(address, other) or covers(other, address) for other in used):
                await reset(envoys, Selection(listeners={address}, spared=busy), name)
        busy.clear()


def _listeners(envoys: Envoys) -> Iterator[tuple[str, Address]]:
    """Yield the name of an Envoy and the address for each configured listener."""
    for feed in envoys.feeds:
        for fed in feed.all_proxies.values():
            if feed.resets and fed.compiled:
                yield from ((feed.name, address) for address in fed.compiled.addresses)


def stale_connections(envoys: Envoys, reports: Iterable[Json]) -> dict[Ends, Cause]:
    """Return the dialed sockets that `CloseStaleConnections` closes. Malformed reports are skipped."""

    @cache
    def switchover_of(encoded: str) -> Switchover | None:
        chain = decode_chain(encoded)
        feds = (feed.all_proxies.get(chain.proxy_id) for feed in reversed(envoys.feeds))
        known = (fed.compiled for fed in feds if fed and fed.compiled and chain.id in fed.compiled.chains)
        return next((compiled.switchovers.get(chain.id) for compiled in known), None)

    found = {}
    for report in reports:
        with suppress(*MALFORMED):
            if "to" in report and (switchover := switchover_of(report["chain"])):
                _, (address, port) = ends = ends_of(report, of_upstream=True)
                if switchover.closes(_instances_at(Endpoint(address, port), report.get("host"), switchover)):
                    reason = f"the instance {report['to']} is stale (CloseStaleConnections)"
                    found[ends] = Cause(decode_chain(report["chain"]).proxy_id, reason)
    return found


def _instances_at(dialed: Endpoint, chosen_host: str | None, switchover: Switchover) -> set[Endpoint]:
    """Return the names that the instance at a dialed address may have.

    Envoy reports the host name of the endpoint that it chose, but one of that endpoint's alternatives may have served.
    So that name counts only if no listed instance has the address, as after a change in DNS.
    """
    if dialed in switchover.kept or dialed in switchover.stale:
        return {dialed}
    if not chosen_host:
        return {dialed}
    named = (one for one in (*switchover.kept, *switchover.stale) if not is_address(one.address))
    found = {one for one in named if one.port == dialed.port and dialed.address in names.followed(one.address)}
    return found or {dialed if is_address(chosen_host) else Endpoint(chosen_host, dialed.port)}
