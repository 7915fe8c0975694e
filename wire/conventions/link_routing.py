"""The conventions between servers and mesh gateways by which links between sites pass through gateways.

A gateway recognizes a link's connection by its TLS server name, and passes it to the RPC port of a local server. It
first sends a header of the PROXY protocol (version 1), which tells the server where the connection comes from.
"""

import ipaddress
from collections.abc import Mapping

#: The end of the server name of a link's connection. The label before it identifies the dialling site.
LINK_SUFFIX = ".link.rostra"
#: The server name of a request for a link.
LINK_REQUEST_NAME = "link-request.rostra"
#: The key in a mesh gateway's `meta` that, with the value "true", makes it dial out to the gateways of linked sites.
DIAL_OUT_META = "dial-out"
PROXY_HEADER_BYTES_MAX = 107


def is_link_name(server_name: str) -> bool:
    """Return whether a gateway passes this TLS server name to a server."""
    name = server_name.lower()
    return name == LINK_REQUEST_NAME or name.endswith(LINK_SUFFIX)


def may_have_link_name(record: bytes) -> bool:
    """Return whether a gateway could have found a link's name in the ClientHello that begins with this TLS record.

    That is possible if the ClientHello continues in further records, which that of a node never does.
    """
    is_partial = len(record) < 9 + int.from_bytes(record[6:9], "big")
    lowered = record.lower()
    return is_partial or LINK_SUFFIX.encode() in lowered or LINK_REQUEST_NAME.encode() in lowered


def dials_out(meta: Mapping[str, str]) -> bool:
    """Return whether the mesh gateway with this `meta` dials out, because other sites cannot reach it."""
    return meta.get(DIAL_OUT_META) == "true"


def proxy_header(source: tuple[str, int], destination: tuple[str, int]) -> bytes:
    """Return the PROXY header for a connection with these two ends."""
    family = "TCP6" if ":" in source[0] else "TCP4"
    return f"PROXY {family} {source[0].partition('%')[0]} {destination[0]} {source[1]} {destination[1]}\r\n".encode()


def parse_proxy_header(data: bytes) -> tuple[str, int] | None:
    """Return the source address and the length of the PROXY header that `data` begins with, or None."""
    line, end, _ = data[:PROXY_HEADER_BYTES_MAX].partition(b"\r\n")
    words = line.decode("latin-1").split(" ")
    if not end or len(words) != 6 or words[0] != "PROXY" or words[1] not in ("TCP4", "TCP6") or "%" in words[2]:
        return None
    try:
        address = ipaddress.ip_address(words[2])
    except ValueError:
        return None
    return str(getattr(address, "ipv4_mapped", None) or address), len(line) + len(end)
