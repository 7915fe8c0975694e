"""The schemas of `proxy.config` and of an upstream's `config`.

Like Consul, Rostra accepts anything there. A proxy ignores invalid keys, and the response to the write warns about
them. Keys are read in any letter case.
"""

import difflib
import re
from collections.abc import Iterator
from ipaddress import ip_network
from typing import Any

from rostra.mesh.fields import Cursor, Decoder, Field, Json, Many, MapOf, Number, Opaque, Table, Text, Type, snake
from rostra.mesh.kinds import parts
from rostra.mesh.kinds.parts import COUNT, LONG_TEXT, NAME, PORT, PROTOCOL, SWITCH, TEXT
from rostra.mesh.support import (
    ALL_PROXIES,
    API_GATEWAYS,
    CALLERS,
    CONTROL_PLANE,
    ENVOY_SIDECARS,
    ENVOYS,
    HTTP,
    INGRESS_GATEWAYS,
    RECEIVERS,
    SIDECARS,
    Case,
    Proxy,
    Support,
    never_required,
    protective,
)


class _Objects(Type):
    """A string of comma-separated JSON objects with raw Envoy configuration: an *escape hatch*."""

    def read(self, given: object, at: Cursor) -> Any:
        import json  # not at the top: reading an agent's flags imports this module, and must be quick

        try:
            found = json.loads(f"[{LONG_TEXT.read(given, at) or ''}]")
        except ValueError, RecursionError:
            found = [None]
        return (
            tuple(found)
            if all(type(one) is dict for one in found)
            else at.wrong_type("a string that contains JSON objects", given)
        )


def _fields(type: Type, names: str, support: Support) -> list[Field]:
    return [Field(name, type, "", keeps_zero=isinstance(type, Number), support=support) for name in names.split()]


def _host_port(text: str) -> Iterator[str]:
    found = re.fullmatch(r"(?:|localhost|([0-9.]+)|\[([0-9a-fA-F]*:[0-9a-fA-F:]+)\]):([0-9]{1,5})", text)
    if found is None or int(found[3]) > 65535 or any(_networks([*filter(None, found.group(1, 2))])):
        yield f'"{text[:64]}" is not an IP address with a port'


def _networks(networks: list[str]) -> Iterator[str]:
    for text in networks:
        try:
            ip_network(text, strict=False)
        except ValueError:
            yield f'"{text[:64]}" is not a network such as 10.0.0.0/8'


def _load_balancers(networks: list[str]) -> Iterator[str]:
    if len(networks) > _ITEMS_MAX:
        yield f"it may list at most {_ITEMS_MAX} networks"
    elif errors := list(_networks(networks)):
        yield from errors
    elif any("%" in text for text in networks):
        yield "write IPv6 addresses without a zone"
    elif not all(ip_network(text, strict=False).prefixlen for text in networks):
        yield "a /0 network would let every client forge its address: list only the load balancers"


def _redirects(ports: Json) -> Iterator[str]:
    if len(ports) > _ITEMS_MAX:
        yield f"it may list at most {_ITEMS_MAX} ports"
    elif not all(re.fullmatch(r"[1-9][0-9]{0,4}", port) for port in ports):
        yield 'each key must be the port of a listener, as in { "8080" = 443 }'


def _tags(tags: list[str]) -> Iterator[str]:
    """Reject reserved and duplicate tags. One duplicate label makes Prometheus refuse the metrics of the whole host."""
    seen = {"le"}
    for name in (tag.partition("=")[0].lower() for tag in tags):
        label = re.sub(r"\W", "_", name)
        is_source = re.fullmatch(r"local_cluster|consul\.source\.[a-z]+", name)
        if label in seen or (label.startswith(("envoy_", "rostra_", "consul_", "local_cluster")) and not is_source):
            yield f"the tag {name} is reserved or given twice"
        elif not re.fullmatch(r"[a-z][a-z0-9_]*", label):
            yield f'the tag "{name}" must begin with a letter, and be ASCII'
        seen.add(label)


PAGE = "envoy_prometheus_bind_addr"
TAGS = "envoy_stats_tags"
HTTPS_REDIRECTS = "envoy_gateway_https_redirects"
PROXY_PROTOCOL_SOURCES = "envoy_gateway_proxy_protocol_sources"
PROXY_PROTOCOL_PORTS = "envoy_gateway_proxy_protocol_ports"
ANY_PORT = "*"
_ITEMS_MAX = 256
#: Without these keys, a listener serves clients that it would otherwise refuse or distrust.
_OPEN_IF_MISSPELT = ("require_sni", HTTPS_REDIRECTS, PROXY_PROTOCOL_PORTS)
_EDGE = INGRESS_GATEWAYS | API_GATEWAYS
_OBJECTS = _Objects()
_BALANCE = Text("exact_balance")
PUBLIC_LISTENER = "envoy_public_listener_json"
LIMIT_THE_SERVICES = "set MaxInboundConnections for the services behind the gateway"
_OF_PROCESS = Support(ENVOYS, listeners="all")
_HATCH = Support(ENVOY_SIDECARS, moves=True)
_PROTOCOL = Support(
    ALL_PROXIES,
    cases=(Case("HTTP", lambda name: str(name).lower() in parts.HTTP_PROTOCOLS, Support(~Proxy.BUILTIN, moves=True)),),
)
#: Envoy reads these when it starts.
_AT_START = (
    *_fields(TEXT, "envoy_statsd_url envoy_dogstatsd_url", _OF_PROCESS),
    Field(PAGE, TEXT, "", rule=_host_port, support=CONTROL_PLANE),
    Field("envoy_stats_bind_addr", TEXT, "", rule=_host_port, support=_OF_PROCESS),
    Field(TAGS, Many(NAME), "", rule=_tags, support=CONTROL_PLANE),
    Field(
        "envoy_stats_flush_interval",
        parts.DURATION,
        "",
        rule=lambda ns: ["it must be below 5m"] * (ns >= 300e9),
        support=_OF_PROCESS,
    ),
    *_fields(_OBJECTS, "envoy_extra_static_clusters_json envoy_extra_static_listeners_json", _OF_PROCESS),
    *_fields(_OBJECTS, "envoy_extra_stats_sinks_json envoy_stats_config_json envoy_tracing_json", _OF_PROCESS),
)
AT_START = frozenset(field.name for field in _AT_START)
PROXY = Table(
    *_fields(PROTOCOL, "protocol", _PROTOCOL),
    *_fields(Text("builtin envoy"), "engine", Support(SIDECARS)),
    *_fields(NAME, "bind_address", Support(ALL_PROXIES)),
    *_fields(PORT, "bind_port", Support(RECEIVERS | Proxy.MESH_GATEWAY)),
    *_fields(SWITCH, "supervise", CONTROL_PLANE),
    *_fields(Number(0, 3_600_000), "drain_timeout_ms", CONTROL_PLANE),
    *_fields(
        SWITCH,
        "require_sni",
        Support(
            RECEIVERS | Proxy.MESH_GATEWAY,
            protects=CALLERS,
            is_required=never_required,
            instead="restrict the host names of its listeners",
        ),
    ),
    *_fields(SWITCH, "envoy_gateway_no_default_bind envoy_gateway_bind_tagged_addresses", Support(~SIDECARS)),
    *_fields(Number(0, 16), "envoy_gateway_trusted_hops", Support(_EDGE & HTTP)),
    Field(HTTPS_REDIRECTS, MapOf(Number(1, 65535)), "", rule=_redirects, support=protective(_EDGE & HTTP)),
    Field(PROXY_PROTOCOL_SOURCES, Many(NAME), "", rule=_load_balancers, support=protective(_EDGE)),
    *_fields(Many(Number(1, 65535)), PROXY_PROTOCOL_PORTS, protective(_EDGE)),
    *_fields(COUNT, "connect_timeout_ms", Support(~CALLERS, instead="set ConnectTimeout in a service-resolver")),
    *_fields(COUNT, "local_connect_timeout_ms", Support(SIDECARS)),
    *_fields(COUNT, "local_request_timeout_ms local_idle_timeout_ms", Support(Proxy.ENVOY_HTTP)),
    *_fields(COUNT, "max_inbound_connections", Support(SIDECARS, protects=SIDECARS, instead=LIMIT_THE_SERVICES)),
    *_fields(
        Number(1, 8192),
        "max_request_headers_kb",
        Support(HTTP, protects=HTTP, is_required=never_required, listeners="all"),
    ),
    *_fields(Number(0, 3_600_000), "keepalive_timeout_ms", Support(RECEIVERS & HTTP)),
    *_fields(Number(1, 65_536), "max_retry_body_kb", Support(CALLERS & HTTP, listeners="all")),
    *_fields(Number(1, 1_000_000), "max_concurrent_streams", Support(CALLERS & HTTP, listeners="all")),
    *_fields(_BALANCE, "balance_inbound_connections", Support(ENVOY_SIDECARS)),
    *_fields(Opaque(), "envoy_gateway_bind_addresses", Support(~SIDECARS)),
    Field("local_networks", Many(NAME), "", rule=_networks, support=protective(Proxy.MESH_GATEWAY)),
    *_fields(_OBJECTS, PUBLIC_LISTENER, Support(ENVOY_SIDECARS, moves=True, protects=ALL_PROXIES)),
    *_fields(_OBJECTS, "envoy_local_cluster_json", _HATCH),
    *_fields(_OBJECTS, "envoy_listener_tracing_json", Support(CALLERS & HTTP, listeners="all")),
    *_AT_START,
)
UPSTREAM = Table(
    *_fields(PROTOCOL, "protocol", _PROTOCOL),
    *_fields(COUNT, "connect_timeout_ms", Support(SIDECARS)),
    *_fields(Table(*parts.LIMITS), "limits", Support(SIDECARS)),
    *_fields(parts.PASSIVE_HEALTH.type, "passive_health_check", Support(SIDECARS)),
    *_fields(_BALANCE, "balance_outbound_connections", Support(ENVOY_SIDECARS)),
    *_fields(_OBJECTS, "envoy_listener_json envoy_cluster_json", _HATCH),
)


def respelled(table: Table, config: Json | None) -> Json:
    """Return `config` with its known keys spelled as in `table`. If a key is given twice, that spelling wins."""
    found: Json = {}
    for key, value in (config or {}).items():
        field = table.by_name.get(key) or table.find(key)
        if field is None or field.name == key:
            found[key] = value
        else:
            found.setdefault(field.name, value)
    return found


def config_of(proxy: Json | None) -> Json:
    """Return the `config` of a registration's `proxy` block, with its known keys in snake_case."""
    return respelled(PROXY, (proxy or {}).get("config"))


def usable(table: Table, config: Json | None) -> Json:
    """Return the valid keys of `config`, decoded and in snake_case. Invalid protections of a gateway fail closed."""
    decoder = Decoder()
    found = table.read(respelled(table, config), Cursor(decoder)) or {}
    wrong = {error.path[0] for error in decoder.errors if error.path}
    if HTTPS_REDIRECTS in wrong:
        found[HTTPS_REDIRECTS] = _closed_redirects(respelled(table, config)[HTTPS_REDIRECTS])
        wrong.remove(HTTPS_REDIRECTS)
    if PROXY_PROTOCOL_PORTS in wrong:  # its default would trust the header on every port
        wrong.add(PROXY_PROTOCOL_SOURCES)
    blocks = ("limits", "passive_health_check")
    return {key: snake(value) if key in blocks else value for key, value in found.items() if key not in wrong}


def _closed_redirects(given: object) -> Json:
    """Map the ports of invalid redirects to 0, which refuses plain HTTP. If they are unreadable, map `ANY_PORT`."""
    return dict.fromkeys(given if isinstance(given, dict) and not any(_redirects(given)) else [ANY_PORT], 0)


def relays_tcp(config: Json) -> bool:
    """Return whether `config` makes a sidecar relay inbound connections without reading HTTP."""
    return config.get("engine") == "builtin" or config.get("protocol") == "tcp"


def is_escape_hatch(key: str) -> bool:
    """Return whether this key can make Envoy read files or send to any socket."""
    return key.startswith("envoy_") and key.endswith(("_json", "_url"))


def lost_keys(config: Json | None) -> Iterator[tuple[str, str]]:
    """Yield each key that was meant to protect a listener and would be ignored, with what to write instead.

    Invalid values of the other protective keys fail closed (`usable`), or are limits.
    """
    given = respelled(PROXY, config)
    for key, value in given.items():
        near = (
            difflib.get_close_matches(key[:64].lower(), _OPEN_IF_MISSPELT, 1, 0.9) if key not in PROXY.by_name else ()
        )
        if near and value and near[0] not in given:
            yield key, f"it is no known key: write {near[0]}"
    if given.get("require_sni") and any(warnings({"config": {"require_sni": given["require_sni"]}})):
        yield "require_sni", "its value is invalid: write true or false"


def warnings(proxy: Json) -> Iterator[str]:
    """Yield a warning for each invalid `config` key in a registration's `proxy` block."""
    decoder = Decoder()
    PROXY.read(proxy.get("config") or {}, Cursor(decoder, ("Config",)))
    for i, upstream in enumerate(proxy.get("upstreams") or ()):
        UPSTREAM.read(upstream.get("config") or {}, Cursor(decoder, ("Upstreams", i, "Config")))
    return (f"ignored: {error}" for error in decoder.errors)
