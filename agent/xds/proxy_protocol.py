"""Make a gateway's listener accept the PROXY protocol, but only from listed addresses.

Envoy's listener filter reads the header from any peer. So the listed peers get filter chains of their own, and the
chains for all other peers close a connection whose source address a header has changed. The destination may change,
because AWS's Network Load Balancer connects from the client's address, and names its own as the destination. Envoy
cannot restore an address, so the access logs of those chains name the socket's addresses instead. The header is
optional, so that health checks and direct clients keep working.
"""

from __future__ import annotations

import re
from ipaddress import ip_network

from rostra.agent.xds.protections import protective
from rostra.agent.xds.shapes import Own, extension, regex
from rostra.mesh.fields import Json
from rostra.mesh.proxy_config import PROXY_PROTOCOL_PORTS, PROXY_PROTOCOL_SOURCES

LISTENER_FILTER = extension(
    "filters.listener.proxy_protocol.v3.ProxyProtocol", allow_requests_without_proxy_protocol=True
)
REASON = "proxy_header_from_unlisted_address"
#: RBAC waits for the client's data, but the TCP proxy dials at once. So the filter state that marks a connection as
#: refused is the one that names the TCP proxy's cluster, and no such cluster exists.
_REFUSED = "envoy.tcp_proxy.cluster"
#: A CEL expression for access logs.
IS_REFUSED = f"'{_REFUSED}' in filter_state"
_VERDICT = f"%CEL(filter_state['rostra.socket'] == filter_state['rostra.claimed'] ? '' : '{REASON}')%"
_STATES = {
    "rostra.socket": "%DOWNSTREAM_DIRECT_REMOTE_ADDRESS_WITHOUT_PORT%",
    "rostra.claimed": "%DOWNSTREAM_REMOTE_ADDRESS_WITHOUT_PORT%",
}


def is_enabled(config: Json, port: int) -> bool:
    return PROXY_PROTOCOL_SOURCES in config and port in config.get(PROXY_PROTOCOL_PORTS, (port,))


def guarded(own: Own, config: Json, chains: list[Json]) -> list[Json]:
    """Return two copies of each filter chain: one for the listed peers, and one for all others."""
    networks = dict.fromkeys(ip_network(text, strict=False) for text in config[PROXY_PROTOCOL_SOURCES])
    ranges = [{"address_prefix": str(one.network_address), "prefix_len": one.prefixlen} for one in networks]
    found = []
    for chain in chains:
        is_listed = chain.get("filter_chain_match", {}) | protective(direct_source_prefix_ranges=ranges)
        found.append(chain | {"filter_chain_match": is_listed})
        found.append(chain | {"filters": [*_refusing(own), *chain["filters"]]} if chain["filters"] else chain)
    return found


def is_for_unlisted(listener: Json, chain: Json) -> bool:
    """Return whether a filter chain serves peers whose header must have no effect."""
    has_sources = "direct_source_prefix_ranges" in chain.get("filter_chain_match", ())
    return LISTENER_FILTER in listener.get("listener_filters", ()) and not has_sources


def unclaimed(form: str) -> str:
    """Return an access log format that has the socket's addresses in place of those that a header can change."""
    return re.sub(r"%DOWNSTREAM_(?=(LOCAL|REMOTE)_(ADDRESS|PORT))", "%DOWNSTREAM_DIRECT_", form)


def _refusing(own: Own) -> list[Json]:
    """Return the network filters that close a connection whose source address differs from that of its socket."""
    states = [_state(key, text) | {"factory_key": "envoy.string"} for key, text in _STATES.items()]
    states.append(_state(_REFUSED, _VERDICT) | {"skip_if_empty": True})
    is_refused = {"filter_state": {"key": _REFUSED, "string_match": regex(".+")}}
    rules = {"action": "DENY", "policies": {REASON: {"permissions": [{"any": True}], "principals": [is_refused]}}}
    return [
        extension("filters.network.set_filter_state.v3.Config", **protective(on_new_connection=states)),
        extension("filters.network.rbac.v3.RBAC", stat_prefix=own.stat("proxy_protocol"), rules=rules),
    ]


def _state(key: str, text: str) -> Json:
    return {"object_key": key, "format_string": {"text_format_source": {"inline_string": text}}}
