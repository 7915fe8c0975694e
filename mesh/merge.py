"""Merge a proxy's settings: its registration overrides service-defaults, which overrides proxy-defaults.

Registrations use the snake_case names of definition files, as in the catalog. For an upstream the precedence is, from
lowest to highest: its own protocol, `UpstreamConfig.Defaults`, `UpstreamConfig.Overrides`, the registration.
"""

from collections.abc import Mapping

from rostra.mesh.chain import protocol_of
from rostra.mesh.entries import GLOBAL, Find
from rostra.mesh.fields import Json, Table, snake
from rostra.mesh.proxy_config import PROXY, UPSTREAM, config_of, respelled

#: Fields of service-defaults that are keys of `proxy.config`.
_IN_CONFIG = (
    "Protocol",
    "BalanceInboundConnections",
    "MaxInboundConnections",
    "LocalConnectTimeoutMs",
    "LocalRequestTimeoutMs",
    "MaxRequestHeadersKB",
)
#: Servers read only one spelling of `protocol`, and proxies must agree: see `unapplied.with_protocol_key`.
_CENTRAL_KEYS = Table(*(field for field in PROXY.fields if field.name != "protocol"))


def merged(proxy: Json, find: Find, imported: Mapping[tuple[str, str], Find] = {}) -> Json:
    """Return the registration's `proxy` block, with unset values filled in from configuration entries.

    `imported` has the entries of upstreams at peers, by peer and service name. They supply only the protocol.
    """
    general = find(GLOBAL) or {}
    own = find(("service-defaults", proxy.get("destination_service_name", "").lower())) or {}
    config = respelled(_CENTRAL_KEYS, general.get("Config")) | snake(
        {name: own[name] for name in _IN_CONFIG if name in own}
    )
    central = snake(own.get("MeshGateway") or general.get("MeshGateway") or {})
    exposed = snake(general.get("Expose", {}) | own.get("Expose", {}))
    transparent = snake(general.get("TransparentProxy", {}) | own.get("TransparentProxy", {}))

    def entries_of(upstream: Json) -> Find:
        peer = upstream.get("destination_peer")
        return imported.get((peer, upstream["destination_name"]), lambda key: None) if peer else find

    return proxy | _set(
        config=config | config_of(proxy),
        mode=proxy.get("mode") or own.get("Mode") or general.get("Mode"),
        transparent_proxy=transparent | _set(**proxy.get("transparent_proxy") or {}),
        mesh_gateway=_gateway(proxy) or central,
        expose=exposed | _set(**proxy.get("expose") or {}),
        upstreams=tuple(_upstream(one, proxy, central, own, entries_of(one)) for one in proxy.get("upstreams") or ()),
    )


def has_listener(upstream: Json) -> bool:
    """Return whether the proxy opens a local port or Unix socket for this upstream. An upstream that is
    `centrally_configured` may have neither, and then only carries settings.
    """
    return bool(upstream.get("local_bind_port") or upstream.get("local_bind_socket_path"))


def _upstream(upstream: Json, proxy: Json, central_gateway: Json, own: Json, find: Find) -> Json:
    is_service = upstream.get("destination_type", "service") == "service"  # a query gets only the defaults
    name = upstream.get("destination_name", "")
    settings = own.get("UpstreamConfig", {})
    defaults = snake(settings.get("Defaults", {}))
    overrides = {(one["Name"].lower(), one.get("Peer", "")): one for one in settings.get("Overrides", ())}
    override = snake(overrides.get((name.lower(), upstream.get("destination_peer") or ""), {})) if is_service else {}
    protocol, entry = protocol_of(name, find) if is_service else ("", "")
    config = ({"protocol": protocol} if entry else {}) | defaults | override
    config = {key: value for key, value in config.items() if key not in ("name", "peer", "mesh_gateway")}
    gateway = next(filter(None, map(_gateway, (upstream, override, proxy, defaults))), central_gateway)
    return upstream | _set(config=config | respelled(UPSTREAM, upstream.get("config")), mesh_gateway=gateway)


def _gateway(holder: Json) -> Json:
    return _set(**holder.get("mesh_gateway") or {})


def _set(**fields: object) -> Json:
    return {name: value for name, value in fields.items() if value}
