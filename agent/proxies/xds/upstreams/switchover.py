"""Find the instances to which `CloseStaleConnections` applies on each of Envoy's filter chains."""

from contextlib import suppress
from ipaddress import ip_address

from rostra.agent.proxies.xds.shapes import Own
from rostra.agent.proxies.xds.traffic import Outbound, Switchover, Traffic
from rostra.connect_proxy.snapshot import Endpoint
from rostra.mesh.gateways import API, INGRESS


def of_filter_chain(own: Own, traffic: Traffic, listener: str, stat_prefix: str, is_http: bool) -> Switchover | None:
    """Return the switchover of a filter chain, with addresses as Envoy logs them, or None if the setting is off."""
    found = [
        switchover
        for linked in traffic.linked
        for subset, switchover in linked.switchovers.items()
        if stat_prefix == own.upstream_stat(f"{subset}.{linked.inbound.service}".lstrip("."), own.datacenter)
    ]
    if any(one.switchover for one in traffic.outbound):
        found += filter(None, (one.switchover for one in _upstreams(own, traffic, listener, stat_prefix, is_http)))
    if (whole := Switchover.merged(found)) is None:
        return None
    return whole._replace(kept=frozenset(map(_canonical, whole.kept)), stale=frozenset(map(_canonical, whole.stale)))


def _upstreams(own: Own, traffic: Traffic, listener: str, stat_prefix: str, is_http: bool) -> list[Outbound]:
    """Return the upstreams that a filter chain can lead to. Those for one service share a stat prefix."""

    def has_listener(one: Outbound) -> bool:
        at = one.bind or one.drained
        return at is not None and listener.endswith(f":{at.path or f'{at.host}:{at.port}'}")

    if is_http and traffic.kind in (INGRESS, API):
        return [one for one in traffic.outbound if one.is_http]
    named = [one for one in traffic.outbound if stat_prefix == own.upstream_stat(one.name, one.site)]
    return list(filter(has_listener, named)) or [one for one in named if not one.variant]


def _canonical(endpoint: Endpoint) -> Endpoint:
    with suppress(ValueError):
        return Endpoint(str(ip_address(endpoint.address)), endpoint.port) if ":" in endpoint.address else endpoint
    return endpoint


def unapplied(traffic: Traffic) -> list[str]:
    """Return a problem for each service whose setting has no effect, because the agent cannot reset connections."""
    names = [one.name for one in traffic.outbound if one.switchover]
    names += [one.inbound.service for one in traffic.linked if one.switchovers]
    why = "the agent cannot close this Envoy's connections; let the agent run it, and see `rostra doctor`"
    if traffic.setting.connections_log:
        return []
    return [f"CloseStaleConnections of {name} has no effect: {why}" for name in names]
