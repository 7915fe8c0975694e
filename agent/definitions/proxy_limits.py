"""Check a proxy's definition against the limits of the configuration snapshot that the agent sends to the proxy.

`connect_proxy/snapshot.py` defines the limits. Every way of registering a proxy checks them first, so the agent can
build a snapshot for every proxy that it accepts. Proxies that an earlier release stored are not checked.
"""

import os
import re
from collections.abc import Iterator

from rostra.acl.identity import PART_CHARS_MAX, URI_BYTES_MAX, BadIdentity, ServiceIdentity
from rostra.agent.definitions.location import PORT_NAME_CHARS_MAX, check_named_ports, socket_path_problem
from rostra.agent.definitions.proxy_kinds import PROXIES, SIDECAR, uses_envoy
from rostra.connect_proxy.snapshot import NAME_CHARS_MAX, UPSTREAMS_MAX
from rostra.mesh.proxy_config import config_of
from rostra.server.state.engine.rows import ServiceRow
from rostra.wire.errors import BadRequest
from rostra.wire.values.address import host_port

#: A placeholder with the length of every cluster's trust domain.
_TRUST_DOMAIN = "00000000-0000-0000-0000-000000000000.consul"


def refuse_beyond_limits(row: ServiceRow, *, bind_address: str = "") -> None:
    """Raise BadRequest, naming the field and its limit, if `row` is a proxy that exceeds a limit of the proxy snapshot.

    `bind_address` is the agent's bind address, if it is known. A proxy without an address of its own listens there.
    """
    if row.kind in PROXIES and (problem := next(_problems(row, bind_address), "")):
        raise BadRequest(f"Invalid proxy {row.id[:64]!r}: {problem}")


def sockets_of(row: ServiceRow) -> Iterator[tuple[str, str]]:
    """Yield the field and path of each Unix socket that a sidecar connects to or creates."""
    proxy = (row.proxy or {}) if row.kind == SIDECAR else {}
    if path := proxy.get("local_service_socket_path"):
        yield "Proxy.LocalServiceSocketPath", path
    for n, upstream in enumerate(proxy.get("upstreams", ())):
        if path := upstream.get("local_bind_socket_path"):
            yield f"Proxy.Upstreams[{n}].LocalBindSocketPath", path


def _socket_problems(row: ServiceRow) -> Iterator[str]:
    proxy = row.proxy or {}
    seen = set()
    for field, path in sockets_of(row):
        if problem := socket_path_problem(path):
            yield f"{field} {problem}"
        if not path.startswith("/") or path.startswith("//") or os.path.normpath(path) != path:
            yield f"{field} must be an absolute path without '.', '..' or repeated slashes"
        if path in seen:
            yield f"{field} repeats {path!r}: each socket needs a path of its own"
        seen.add(path)
    if proxy.get("local_service_socket_path") and proxy.get("local_service_port"):
        yield "Proxy has both LocalServiceSocketPath and LocalServicePort: remove one"
    for n, upstream in enumerate(proxy.get("upstreams", ())):
        where = f"Proxy.Upstreams[{n}]"
        path = upstream.get("local_bind_socket_path")
        if path and (upstream.get("local_bind_port") or upstream.get("local_bind_address")):
            yield f"{where} has both LocalBindSocketPath and a local address or port: remove one"
        if (mode := upstream.get("local_bind_socket_mode")) and not (path and re.fullmatch("0?[0-7]{3}", mode)):
            yield f'{where}.LocalBindSocketMode needs a LocalBindSocketPath, and an octal mode such as "0660"'


def _problems(row: ServiceRow, bind_address: str) -> Iterator[str]:
    proxy = row.proxy or {}
    config = config_of(proxy)
    upstreams = proxy.get("upstreams", ()) if row.kind == SIDECAR else ()
    if sum(not uses_envoy(proxy, upstream) for upstream in upstreams) > UPSTREAMS_MAX:
        yield (
            f"Proxy.Upstreams has {len(upstreams)} entries; the limit is {UPSTREAMS_MAX} for the built-in proxy:"
            ' for more, set Proxy.Config.engine = "envoy"'
        )
    try:
        port = int(config.get("bind_port") or 0)
    except ValueError, TypeError, OverflowError:
        yield "Proxy.Config.bind_port must be a port number"
        return
    host = str(config.get("bind_address") or "")
    if row.kind == SIDECAR:
        yield from _check_own_name("Proxy.DestinationServiceName", proxy.get("destination_service_name"))
    else:
        yield from _check_own_name("Name", row.name)
    yield from _check_name("ID", row.id)
    yield from _check_name("Address", row.address)
    yield from _check_name("Proxy.Config.bind_address", host)
    yield from _check_port("Proxy.Config.bind_port", port)
    yield from _check_name("Proxy.LocalServiceAddress", proxy.get("local_service_address"))
    yield from _check_port("Proxy.LocalServicePort", proxy.get("local_service_port"))
    yield from _socket_problems(row)
    check_named_ports(proxy.get("local_service_ports", ()), "Proxy.LocalServicePorts")
    public = host or row.address or bind_address, port or row.port
    for n, upstream in enumerate(upstreams):
        where = f"Proxy.Upstreams[{n}]"
        yield from _check_name(f"{where}.DestinationName", upstream.get("destination_name"), PART_CHARS_MAX)
        yield from _check_name(f"{where}.DestinationPort", upstream.get("destination_port"), PORT_NAME_CHARS_MAX)
        yield from _check_name(f"{where}.Datacenter", upstream.get("datacenter"), PART_CHARS_MAX)
        yield from _check_name(f"{where}.DestinationPeer", upstream.get("destination_peer"), PART_CHARS_MAX)
        yield from _check_name(f"{where}.LocalBindAddress", upstream.get("local_bind_address"))
        yield from _check_port(f"{where}.LocalBindPort", upstream.get("local_bind_port"))
        if (upstream.get("local_bind_address") or "127.0.0.1", upstream.get("local_bind_port")) == public:
            yield f"{where} and the public listener both bind {host_port(*public)}: change one of the ports"


def _check_own_name(field: str, name: str | None) -> Iterator[str]:
    """Yield the reasons why the name cannot be a path segment in the SPIFFE ID of the proxy's certificate."""
    yield from _check_name(field, name, PART_CHARS_MAX)
    if not name:
        return
    if "/" in name:
        yield f"{field} must not contain '/', because it is part of the proxy's SPIFFE ID"
    if name in (".", ".."):
        yield f"{field} must not be '.' or '..', because it is part of the proxy's SPIFFE ID"
    try:
        _ = ServiceIdentity(_TRUST_DOMAIN, "dc1", name).uri
    except BadIdentity:
        yield f"{field} makes the proxy's percent-encoded SPIFFE ID too long; the limit is {URI_BYTES_MAX} bytes"


def _check_name(field: str, name: object, chars_max: int = NAME_CHARS_MAX) -> Iterator[str]:
    """Yield an error if a snapshot cannot hold the name. An empty value selects the default, and is always valid."""
    if not name:
        return
    if type(name) is not str:
        yield f"{field} must be of type str, not {type(name).__name__}"
    elif len(name) > chars_max:
        yield f"{field} has {len(name)} characters; the limit is {chars_max}"
    elif not name.isprintable():
        yield f"{field} holds unprintable characters"


def _check_port(field: str, port: object) -> Iterator[str]:
    if not port:
        return
    if type(port) is not int:
        yield f"{field} must be of type int, not {type(port).__name__}"
    elif not 0 <= port <= 65535:
        yield f"{field} is {port}; it must be 0 to 65535"
