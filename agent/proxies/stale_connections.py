"""Find the connections and streams of Envoy that `CloseStaleConnections` closes. No I/O."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress
from functools import cache

from rostra.agent.envoy.instances import Envoys
from rostra.agent.envoy.supervision.sockets import Ends
from rostra.agent.proxies.connection_rules import MALFORMED, Cause, ends_of
from rostra.agent.xds.filters.open_connections import decode_chain
from rostra.agent.xds.traffic import Switchover
from rostra.connect_proxy.snapshot import Endpoint
from rostra.mesh.fields import Json
from rostra.runtime.network import names
from rostra.wire.values.address import is_address


def stale_connections(envoys: Envoys, reports: Iterable[Json]) -> dict[Ends, Cause]:
    """Return the dialed sockets of the reported connections to stale instances. Malformed reports are skipped."""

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
