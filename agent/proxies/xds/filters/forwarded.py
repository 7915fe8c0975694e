"""Compile the `X-Forwarded-*` headers, from which an application computes its own URL.

Envoy always sends `x-forwarded-proto`, and many frameworks then assume that scheme's default port unless they also get
`x-forwarded-port`. The port is taken from the Host header, because behind port mapping or a load balancer the
listener's port is not the client's.
"""

from rostra.agent.proxies.xds.shapes import LISTENERS, ROUTES, Compiled, extension, header, regex
from rostra.mesh.fields import Json

_MUTATION = "http.early_header_mutation.header_mutation.v3.HeaderMutation"
_FOR = "x-forwarded-for"
_PORT = "x-forwarded-port"
_HOST = "x-forwarded-host"
#: A request with one of these headers has another original host than its Host header says.
_NAMING_A_HOST = ("forwarded", _HOST)
_NAME = "rostra.forwarded"
_KEY = {"metadata_namespace": _NAME, "key": "port"}
#: 80 and 443 are left to the scheme, which a load balancer may have changed. An empty result is not stored.
_READ = {"regex_value_rewrite": {"pattern": {"regex": r"^(?:[^,]*:(?:80|443|(\d{1,5}))|\C*)$"}, "substitution": r"\1"}}
#: The empty string as a `google.protobuf.Value`. Envoy adds no header with an empty value.
_CLEAR = {"value": "GgA=", "type": "PROTOBUF_VALUE", "encode": "BASE64"}
#: A later rule overrides an earlier one.
_RULES: list[tuple[str, Json]] = [(":authority", _READ), *((name, _CLEAR) for name in _NAMING_A_HOST), (_HOST, _READ)]
_FILTER = extension(
    "filters.http.header_to_metadata.v3.Config",
    request_rules=[{"header": name, "on_header_present": _KEY | action} for name, action in _RULES],
) | {"name": _NAME}
_DISABLED = {_NAME: {"@type": "type.googleapis.com/envoy.config.route.v3.FilterConfig", "disabled": True}}
_HEADER = {"header": {"key": _PORT, "value": f"%DYNAMIC_METADATA({_NAME}:port)%"}, "append_action": "ADD_IF_ABSENT"}

#: Removes a client's forwarding headers before Envoy and the routes add theirs. CGI, WSGI and PHP read other
#: punctuation in a header's name as a dash.
REMOVAL = extension(
    _MUTATION,
    mutations=[{"remove_on_match": {"key_matcher": regex(r"forwarded|x[^a-z0-9]forwarded(?:[^a-z0-9].*)?")}}],
)


def without_client_port(hops: int) -> Json:
    """Return the early header mutation that removes the port from the client's address in `x-forwarded-for`.

    Azure's Application Gateway writes one, and Envoy would then take the load balancer for the client. Without
    brackets, only a port of five digits can be told from the end of an IPv6 address.
    """
    address = r"([0-9.]+):[0-9]+|\[([0-9a-fA-F:.]+)\](?::[0-9]+)?|([0-9a-fA-F:.]+):[0-9]{5}"
    pattern = rf"^((?:\C*,)?\s*)(?:{address})(\s*(?:,[^,]*){{{hops - 1}}})$"
    value = f"request.headers['{_FOR}']"
    # Envoy compiles the expression at each use. If it does not match, the result is empty and changes nothing.
    text = rf"%CEL({value}.contains(':') ? re.extract({value}, r'{pattern}', r'\1\2\3\4\5') : '')%"
    return extension(_MUTATION, mutations=[{"append": header(_FOR, text)}])


def send_port(compiled: Compiled) -> None:
    """Make the compiled outbound listeners and their routes send `x-forwarded-port`, unless a request has it."""
    for key, body in compiled.resources.items():
        if key[0] == ROUTES and "virtual_hosts" in body:
            hosts = [host | {"routes": [_route(host, one) for one in host["routes"]]} for host in body["virtual_hosts"]]
            added = [*body.get("request_headers_to_add", ()), _HEADER]
            compiled.resources[key] = body | {"virtual_hosts": hosts, "request_headers_to_add": added}
        elif key[0] == LISTENERS and body.get("enable_reuse_port") is False:  # escape hatches stay unchanged
            chains = [one | {"filters": [*map(_reading_port, one["filters"])]} for one in body["filter_chains"]]
            compiled.resources[key] = body | {"filter_chains": chains}


def _reading_port(network_filter: Json) -> Json:
    config = network_filter.get("typed_config", {})
    if "http_filters" not in config:
        return network_filter
    return network_filter | {"typed_config": config | {"http_filters": [_FILTER, *config["http_filters"]]}}


def _route(host: Json, route: Json) -> Json:
    """Return `route`, with the port disabled if its header changes remove the port or name another host."""
    for holder in (host, route, *route.get("route", {}).get("weighted_clusters", {}).get("clusters", ())):
        added = {one["header"]["key"].lower() for one in holder.get("request_headers_to_add", ())}
        if added.intersection(_NAMING_A_HOST) or _PORT in map(str.lower, holder.get("request_headers_to_remove", ())):
            return route | {"typed_per_filter_config": route.get("typed_per_filter_config", {}) | _DISABLED}
    return route
