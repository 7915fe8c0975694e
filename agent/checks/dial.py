"""Open the TCP connection of a health check.

The `check_targets` setting is enforced after name resolution, so a host name cannot lead to a forbidden address.
"""

from __future__ import annotations

import asyncio
import socket
from typing import Any

from aiohappyeyeballs import start_connection

from rostra.wire.address import is_address
from rostra.wire.targets import Targets

HAPPY_EYEBALLS_S = 0.25  # RFC 8305: the delay before the next address is tried in parallel


class Refused(Exception):
    """None of the target's addresses is allowed for checks."""


async def dial(host: str, port: int, targets: Targets) -> socket.socket:
    """Return a connected socket. Raises OSError (socket.gaierror for an unknown name) or Refused."""
    infos: list[Any]
    if is_address(host):
        is_v6 = ":" in host
        family = socket.AF_INET6 if is_v6 else socket.AF_INET
        place: Any = (host, port, 0, 0) if is_v6 else (host, port)
        infos = [(family, socket.SOCK_STREAM, socket.IPPROTO_TCP, "", place)]
    else:
        infos = list(await asyncio.get_running_loop().getaddrinfo(host, port, type=socket.SOCK_STREAM))
        if any(place[0].startswith("fe80:") and not place[3] for *_, place in infos):  # uvloop forgets the zone
            infos = list(await asyncio.to_thread(socket.getaddrinfo, host, port, type=socket.SOCK_STREAM))
    refusals = [targets.refusal(info[4][0]) for info in infos]
    allowed = [info for info, refusal in zip(infos, refusals, strict=True) if not refusal]
    if not allowed:
        raise Refused(refusals[0] if refusals else f"{host} has no address")
    return await start_connection(allowed, happy_eyeballs_delay=HAPPY_EYEBALLS_S)
