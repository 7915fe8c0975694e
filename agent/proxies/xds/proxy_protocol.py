"""Make a gateway's listener accept the PROXY protocol, but only from listed addresses.

Envoy's listener filter reads the header from any peer. So the listed peers get filter chains of their own, and the
chains for all other peers close a connection whose source address a header has changed. The destination may change,
because AWS's Network Load Balancer connects from the client's address, and names its own as the destination. Envoy
cannot restore an address, so the access logs, scripts and header changes of those chains use the socket's addresses
instead. A gRPC authorization server would get the changed ones, so a chain with one accepts no change at all. The
header is optional, so that health checks and direct clients keep working.
"""

import re
from ipaddress import ip_network
from typing import Any

from rostra.agent.proxies.xds.protections import protective
from rostra.agent.proxies.xds.shapes import LISTENERS, ROUTES, Compiled, Own, extension, regex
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
_SOURCE = "%DOWNSTREAM_REMOTE_ADDRESS_WITHOUT_PORT%"
_BOTH_ENDS = "%DOWNSTREAM_REMOTE_ADDRESS% %DOWNSTREAM_LOCAL_ADDRESS%"
#: The variables of a header change that name the destination, each with the filter state that replaces it.
_DESTINATIONS = {"%DOWNSTREAM_LOCAL_ADDRESS%": "rostra.local", "%DOWNSTREAM_LOCAL_ADDRESS_WITHOUT_PORT%": "rostra.host"}
_VARIABLE = re.compile("%[A-Z_]*%")
_SET_STATE = "filters.network.set_filter_state.v3.Config"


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
        found.append(chain | {"filters": [*_refusing(own, _SOURCE), *chain["filters"]]} if chain["filters"] else chain)
    return found


def refusing_any_change(own: Own, chain: Json) -> Json:
    """Return an unlisted peers' chain that also closes a connection whose ports or destination a header has changed."""
    narrow = _refusing(own, _SOURCE)
    wide = _refusing(own, _BOTH_ENDS)
    return chain | {"filters": [wide[narrow.index(one)] if one in narrow else one for one in chain["filters"]]}


def unclaim_routes(compiled: Compiled) -> None:
    """Make the header changes of the compiled routes use the socket's destination for unlisted peers.

    All peers share the routes, so each filter chain stores the destination that its requests may use.
    """
    names = set[str]()
    for key, body in compiled.resources.items():
        if key[0] == LISTENERS and LISTENER_FILTER in body.get("listener_filters", ()):
            chains = [_storing_destination(body, chain, names) for chain in body["filter_chains"]]
            compiled.resources[key] = body | {"filter_chains": chains}
    for name in names:
        compiled.resources[ROUTES, name] = _with_stored_destination(compiled.resources[ROUTES, name])


def is_for_unlisted(listener: Json, chain: Json) -> bool:
    """Return whether a filter chain serves peers whose header must have no effect."""
    has_sources = "direct_source_prefix_ranges" in chain.get("filter_chain_match", ())
    return LISTENER_FILTER in listener.get("listener_filters", ()) and not has_sources


def unclaimed(form: str) -> str:
    """Return an access log format that has the socket's addresses in place of those that a header can change."""
    return re.sub(r"%DOWNSTREAM_(?=(LOCAL|REMOTE)_(ADDRESS|PORT))", "%DOWNSTREAM_DIRECT_", form)


def unclaimed_script(source: str) -> str:
    """Return a Lua script that reads the socket's destination in place of the one that a header can change."""
    return source.replace("downstreamLocalAddress", "downstreamDirectLocalAddress")


def _storing_destination(listener: Json, chain: Json, route_names: set[str]) -> Json:
    """Return an HTTP chain that stores its destination, and add its route configuration to `route_names`."""
    *first, last = chain.get("filters") or [{}]
    if "rds" not in last.get("typed_config", ()):
        return chain
    route_names.add(last["typed_config"]["rds"]["route_config_name"])
    form = unclaimed if is_for_unlisted(listener, chain) else str
    states = [_string(key, form(variable)) for variable, key in _DESTINATIONS.items()]
    return chain | {"filters": [*first, extension(_SET_STATE, on_new_connection=states), last]}


def _with_stored_destination(value: Any, is_header: bool = False) -> Any:
    """Return a part of a route configuration, with the destination's variables replaced in the headers that it adds.

    A part without such a variable is returned itself.
    """

    def stored(found: re.Match[str]) -> str:
        return f"%FILTER_STATE({_DESTINATIONS[found[0]]}:PLAIN)%" if found[0] in _DESTINATIONS else found[0]

    if "%DOWNSTREAM_LOCAL_ADDRESS" not in repr(value):
        return value
    if isinstance(value, dict):
        return {
            key: _with_stored_destination(one, is_header or key.endswith("_headers_to_add"))
            for key, one in value.items()
        }
    if isinstance(value, list | tuple):
        return [_with_stored_destination(one, is_header) for one in value]
    return _VARIABLE.sub(stored, value) if is_header and isinstance(value, str) else value


def _refusing(own: Own, addresses: str) -> list[Json]:
    """Return the network filters that close a connection whose `addresses` differ from those of its socket."""
    states = [_string("rostra.socket", unclaimed(addresses)), _string("rostra.claimed", addresses)]
    states.append(_state(_REFUSED, _VERDICT) | {"skip_if_empty": True})
    is_refused = {"filter_state": {"key": _REFUSED, "string_match": regex(".+")}}
    rules = {"action": "DENY", "policies": {REASON: {"permissions": [{"any": True}], "principals": [is_refused]}}}
    return [
        extension(_SET_STATE, **protective(on_new_connection=states)),
        extension("filters.network.rbac.v3.RBAC", stat_prefix=own.stat("proxy_protocol"), rules=rules),
    ]


def _string(key: str, text: str) -> Json:
    return _state(key, text) | {"factory_key": "envoy.string"}


def _state(key: str, text: str) -> Json:
    return {"object_key": key, "format_string": {"text_format_source": {"inline_string": text}}}
