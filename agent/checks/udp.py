"""The UDP check: send a datagram to host:port. A refusal is critical, but silence passes."""

import asyncio
import socket
from contextlib import suppress

from rostra.agent.checks.check import CRITICAL, PASSING, Result
from rostra.agent.checks.dial import describe_dial_error, port_number, split_address
from rostra.agent.checks.spec import CheckSpec
from rostra.runtime.network import event_loop
from rostra.runtime.network.targets import ANYWHERE, Targets

_MESSAGE = b"rostra"


async def run(spec: CheckSpec, targets: Targets = ANYWHERE) -> Result:
    """Send one datagram, and wait up to the timeout for a refusal. Errors become a critical result."""
    host = ""
    port = 0
    try:
        host, name = split_address(spec.udp)
        port = port_number(name) or 0
        async with asyncio.timeout(spec.timeout_s):
            found = await event_loop.address_infos(host, port, type=socket.SOCK_DGRAM)
    except (OSError, ValueError) as error:
        reason = describe_dial_error(error, host, port) if isinstance(error, OSError) else str(error)
    else:
        for family, _, _, _, place in found:
            if refusal := targets.refusal(str(place[0])):
                return Result(CRITICAL, f"dial udp {spec.udp}: {refusal}")
            try:
                await _send(family, place, spec.timeout_s)
                return Result(PASSING, f"UDP connect {spec.udp}: Success")
            except OSError as error:
                reason = describe_dial_error(error, host, port)  # a service may listen at another address of this name
    return Result(CRITICAL, reason.replace("tcp", "udp", 1))


async def _send(family: int, place: tuple[object, ...], timeout_s: float) -> None:
    """Send the datagram and wait. Raises OSError for a refusal, but not for a timeout."""
    loop = asyncio.get_running_loop()
    with socket.socket(family, socket.SOCK_DGRAM) as line, suppress(TimeoutError):
        line.setblocking(False)
        line.connect(place)  # only a connected socket receives ICMP errors
        async with asyncio.timeout(timeout_s):
            await loop.sock_sendall(line, _MESSAGE)
            await loop.sock_recv(line, 1)
