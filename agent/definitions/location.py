"""Validate the location of a service instance: its port or named ports, its Unix socket, and its locality.

Registrations at an agent, in the catalog and in transactions all use these rules.
"""

import os
from collections.abc import Mapping, Sequence

from rostra.agent.definitions.fields import quoted
from rostra.connect_proxy.snapshot import PORTS_MAX
from rostra.mesh.fields import Json
from rostra.wire.errors import BadRequest

#: A port's name is a label in DNS.
PORT_NAME_CHARS_MAX = 63
LOCALITY_CHARS_MAX = 255
#: `sun_path` of Linux, without the final NUL.
SOCKET_PATH_BYTES_MAX = 107


def location_fields(given: Json) -> Json:
    """Validate a service's `port`, `ports`, `socket_path` and `locality`, and return the non-empty ones for a
    ServiceRow.

    If the service has named `ports`, `port` is set to the default among them, for clients that support only one port.
    Raises BadRequest.
    """
    port = given["port"]
    ports = tuple(given["ports"] or ())
    path = given["socket_path"]
    if ports:
        default = _default_port(ports)
        if port not in (0, default):
            raise BadRequest(f"Invalid Port: {port} differs from the default of Ports, {default}; remove Port")
        port = default
    if path and (port or given["address"]):
        raise BadRequest("Invalid SocketPath: a service has either a socket or an address and port; remove one")
    if problem := socket_path_problem(path):
        raise BadRequest(f"Invalid SocketPath: it {problem}")
    found = {"port": port, "ports": ports, "socket_path": path, "locality": locality_of(given["locality"])}
    return {name: value for name, value in found.items() if value}


def locality_of(given: Mapping[str, str] | None) -> dict[str, str]:
    """Return the region and zone that are set. Raises BadRequest."""
    found = {name: value for name, value in (given or {}).items() if value}
    if any(len(value) > LOCALITY_CHARS_MAX for value in found.values()):
        raise BadRequest(f"Invalid Locality: Region and Zone have at most {LOCALITY_CHARS_MAX} characters")
    return found


def socket_path_problem(path: str) -> str:
    """Return why `path` is not a valid Unix socket path, or ""."""
    if not path.isprintable():
        return "must not contain unprintable characters"
    if (size := len(os.fsencode(path))) > SOCKET_PATH_BYTES_MAX:
        return f"has {size} bytes; the limit for a socket's path is {SOCKET_PATH_BYTES_MAX}"
    return ""


def check_named_ports(ports: Sequence[Json], field: str) -> None:
    """Raise BadRequest, naming `field`, unless all names are unique and all ports valid."""
    if len(ports) > PORTS_MAX:
        raise BadRequest(f"Invalid {field}: there are {len(ports)}; the limit is {PORTS_MAX}")
    names: set[str] = set()
    for at, one in enumerate(ports):
        name = one.get("name", "")
        port = one.get("port", 0)
        where = f"Invalid {field}[{at}]"
        if not name.strip() or len(name) > PORT_NAME_CHARS_MAX or not name.isprintable():
            raise BadRequest(f"{where}.Name: it must have 1 to {PORT_NAME_CHARS_MAX} printable characters")
        if name.lower() in names:
            raise BadRequest(f"{where}.Name: {quoted(name)} is used twice; names must differ by more than case")
        if not 0 < port <= 65535:
            raise BadRequest(f"{where}.Port: {port} is not between 1 and 65535")
        names.add(name.lower())


def _default_port(ports: Sequence[Json]) -> int:
    check_named_ports(ports, "Ports")
    defaults = [one["port"] for one in ports if one["default"]]
    if len(defaults) != 1:
        raise BadRequest(f"Invalid Ports: exactly one must have Default set, not {len(defaults)}")
    return int(defaults[0])
