"""Compile the routes with which a gateway's listener redirects HTTP to HTTPS."""

from __future__ import annotations

from collections.abc import Mapping

from rostra.agent.xds.protections import protective
from rostra.agent.xds.shapes import narrowed, regex
from rostra.agent.xds.upstreams import routes
from rostra.mesh.fields import Json

#: Only a trusted hop can send this header, so a load balancer that terminates TLS causes no redirect loop.
_IS_HTTPS = {"name": "x-forwarded-proto", "string_match": {"exact": "https", "ignore_case": True}}
#: The token is base64url (RFC 8555, 8.3). A mere prefix would also exempt paths such as `…/..%2Fadmin`.
_IS_ACME = {"name": ":path", "string_match": regex(r"/\.well-known/acme-challenge/[\w-]+")}
_LACKS_PORT = {"name": ":authority", "string_match": regex(r"[^:]*|\[.*\]")}
#: Unlike 301, status 308 makes a client repeat the method and the body.
_ACTION = {"https_redirect": True, "response_code": "PERMANENT_REDIRECT"}
_ROUTE: Json = {
    "name": "https_redirect",
    "match": {"prefix": "/", "headers": [test | {"invert_match": True} for test in (_IS_HTTPS, _IS_ACME)]},
    **protective(redirect=_ACTION),
}


def redirecting(hosts: Mapping[str, Json], https_port: int) -> dict[str, Json]:
    """Return virtual hosts that redirect requests for any domain before they try the routes of `hosts`."""
    first = [narrowed(_ROUTE, _LACKS_PORT)] if https_port == 443 else []  # Envoy would write ":443"
    first.append(_ROUTE | {"redirect": _ACTION | {"port_redirect": https_port}})
    return _preceded(hosts, first)


def refusing(hosts: Mapping[str, Json]) -> dict[str, Json]:
    """Return virtual hosts that refuse the requests that a valid setting would redirect."""
    return _preceded(hosts, [routes.refusal(_ROUTE["match"], 503, "invalid_https_redirect")])


def _preceded(hosts: Mapping[str, Json], first: list[Json]) -> dict[str, Json]:
    hosts = {"*": routes.host("*", ()), **hosts}
    return {domain: host | {"routes": [*first, *host["routes"]]} for domain, host in hosts.items()}
