"""The schemas of `proxy.config` and of an upstream's `config`.

Like Consul, Rostra accepts anything there. A proxy ignores invalid keys, and the response to the write warns about
them.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from ipaddress import ip_network
from typing import Any

from rostra.mesh.fields import Cursor, Decoder, Field, Json, Many, Number, Opaque, Table, Text, Type
from rostra.mesh.kinds import parts
from rostra.mesh.kinds.parts import COUNT, LONG_TEXT, NAME, PORT, PROTOCOL, SWITCH, TEXT
from rostra.mesh.merge import snake


class _Objects(Type):
    """A string of comma-separated JSON objects with raw Envoy configuration: an *escape hatch*."""

    def read(self, given: object, at: Cursor) -> Any:
        try:
            found = json.loads(f"[{LONG_TEXT.read(given, at) or ''}]")
        except (ValueError, RecursionError):
            found = [None]
        return (
            tuple(found)
            if all(type(one) is dict for one in found)
            else at.wrong_type("a string that contains JSON objects", given)
        )


def _fields(type: Type, names: str) -> list[Field]:
    return [Field(name, type, "", keeps_zero=isinstance(type, Number)) for name in names.split()]


def _host_port(text: str) -> Iterator[str]:
    found = re.fullmatch(r"(?:|localhost|[0-9]+(?:\.[0-9]+){3}|\[[0-9a-fA-F:]+\]):([0-9]{1,5})", text)
    if found is None or int(found[1]) > 65535:
        yield f'"{text[:64]}" is not an IP address with a port'


def _networks(networks: list[str]) -> Iterator[str]:
    for text in networks:
        try:
            ip_network(text, strict=False)
        except ValueError:
            yield f'"{text[:64]}" is not a network such as 10.0.0.0/8'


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


PAGE, TAGS = "envoy_prometheus_bind_addr", "envoy_stats_tags"
_OBJECTS, _BALANCE = _Objects(), Text("exact_balance")
#: Envoy reads these when it starts.
_AT_START = (
    *_fields(TEXT, "envoy_statsd_url envoy_dogstatsd_url"),
    *(Field(f"envoy_{page}_bind_addr", TEXT, "", rule=_host_port) for page in ("prometheus", "stats")),
    Field(TAGS, Many(NAME), "", rule=_tags),
    Field("envoy_stats_flush_interval", parts.DURATION, "", rule=lambda ns: ["it must be below 5m"] * (ns >= 300e9)),
    *_fields(_OBJECTS, "envoy_extra_static_clusters_json envoy_extra_static_listeners_json"),
    *_fields(_OBJECTS, "envoy_extra_stats_sinks_json envoy_stats_config_json envoy_tracing_json"),
)
AT_START = frozenset(field.name for field in _AT_START)
PROXY = Table(
    *_fields(PROTOCOL, "protocol"),
    *_fields(Text("builtin envoy"), "engine"),
    *_fields(NAME, "bind_address"),
    *_fields(PORT, "bind_port"),
    *_fields(SWITCH, "supervise require_sni envoy_gateway_no_default_bind envoy_gateway_bind_tagged_addresses"),
    *_fields(COUNT, "connect_timeout_ms local_connect_timeout_ms local_request_timeout_ms local_idle_timeout_ms"),
    *_fields(COUNT, "max_inbound_connections"),
    *_fields(Number(1, 8192), "max_request_headers_kb"),
    *_fields(_BALANCE, "balance_inbound_connections"),
    *_fields(Opaque(), "envoy_gateway_bind_addresses"),
    Field("local_networks", Many(NAME), "", rule=_networks),
    *_fields(_OBJECTS, "envoy_public_listener_json envoy_listener_tracing_json envoy_local_cluster_json"),
    *_AT_START,
)
UPSTREAM = Table(
    *_fields(PROTOCOL, "protocol"),
    *_fields(COUNT, "connect_timeout_ms"),
    *_fields(Table(*parts.LIMITS), "limits"),
    *_fields(parts.PASSIVE_HEALTH.type, "passive_health_check"),
    *_fields(_BALANCE, "balance_outbound_connections"),
    *_fields(_OBJECTS, "envoy_listener_json envoy_cluster_json"),
)


def usable(table: Table, config: Json | None) -> Json:
    """Return the valid keys of `config`, decoded and in snake_case."""
    decoder = Decoder()
    found = table.read(config or {}, Cursor(decoder)) or {}
    wrong = {error.path[0] for error in decoder.errors if error.path}
    blocks = ("limits", "passive_health_check")
    return {key: snake(value) if key in blocks else value for key, value in found.items() if key not in wrong}


def is_escape_hatch(key: str) -> bool:
    """Return whether this key can make Envoy read files or send to any socket."""
    return key.startswith("envoy_") and key.endswith(("_json", "_url"))


def warnings(proxy: Json) -> Iterator[str]:
    """Yield a warning for each invalid `config` key in a registration's `proxy` block."""
    decoder = Decoder()
    PROXY.read(proxy.get("config") or {}, Cursor(decoder, ("Config",)))
    for i, upstream in enumerate(proxy.get("upstreams") or ()):
        UPSTREAM.read(upstream.get("config") or {}, Cursor(decoder, ("Upstreams", i, "Config")))
    return (f"ignored: {error}" for error in decoder.errors)
