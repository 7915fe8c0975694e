"""The upstreams in a proxy's status, from the configuration that Envoy and the built-in proxy were given."""

from __future__ import annotations

from rostra.agent.envoy.instances import Envoys
from rostra.agent.proxycfg.upstreams import bind_of, upstreams_of
from rostra.connect_proxy.snapshot import Address
from rostra.mesh.fields import Json
from rostra.server.state.engine.rows import ServiceRow


def upstreams_status(envoys: Envoys, row: ServiceRow) -> list[Json] | None:
    """Describe a proxy's upstreams. Return None while one of its processes lacks the current configuration."""
    feed = envoys.feed_of(row.id)
    view = envoys.view_of(row.id) if feed and feed.is_current(row.id) else None
    served = envoys.configs.snapshot_of(row.id)
    lacks_envoy = envoys.needs_envoy(row.id) and not envoys.lack and not view
    lacks_builtin = envoys.runs_builtin(row.id) and not served
    if lacks_envoy or lacks_builtin or not (view or served) or envoys.configs.revocations.problem_of(row.id):
        return None
    # By listener, or by name if there is none: the protocol and the number of endpoints.
    configured: dict[Address | str, tuple[str, int]] = {}
    for relayed in served.upstreams if served else ():
        count = sum(len(priority.endpoints) for priority in relayed.priorities) or len(relayed.endpoints)
        configured[relayed.bind] = "tcp", count
    for outbound in view.traffic.outbound if view else ():
        count = sum(len(group) for groups in outbound.endpoints.values() for group in groups)
        configured[outbound.bind or outbound.name] = outbound.chain["Protocol"], count
    names: dict[Address | str, str] = {key: key for key in configured if isinstance(key, str)}
    names |= {at: one["destination_name"] for one in upstreams_of(row.proxy or {}) if (at := bind_of(one))}
    return [_entry(name, key, *configured.get(key, ("tcp", 0))) for key, name in names.items()]


def _entry(name: str, at: Address | str, protocol: str, endpoints: int) -> Json:
    listener = None
    if isinstance(at, Address):
        listener = {"Address": "" if at.path else at.host, "Port": at.port, "Path": at.path}
    return {"Name": name, "Listener": listener, "Protocol": protocol, "Endpoints": endpoints}
