"""Open the connections of health checks, and describe their errors as Consul does."""

import errno
import os
import re
import socket

from aiohappyeyeballs import start_connection

from rostra.runtime.network import event_loop, names
from rostra.runtime.network.targets import Targets
from rostra.wire.values.address import host_port

HAPPY_EYEBALLS_S = 0.25  # RFC 8305: the delay before the next address is tried in parallel


class Refused(Exception):
    """None of the target's addresses is allowed for checks."""


async def dial(host: str, port: int, targets: Targets) -> socket.socket:
    """Return a connected socket. Raises OSError (LookupFailed for a name) or Refused.

    The `check_targets` setting is enforced after name resolution, so a host name cannot lead to a forbidden address.
    """
    infos = await event_loop.address_infos(host, port)
    refusals = [targets.refusal(info[4][0]) for info in infos]
    allowed = [info for info, refusal in zip(infos, refusals, strict=True) if not refusal]
    if not allowed:
        raise Refused(refusals[0] if refusals else f"{host} has no address")
    try:
        return await start_connection(allowed, happy_eyeballs_delay=HAPPY_EYEBALLS_S)
    except OSError as error:
        error.__traceback__ = None  # the library's frame refers to the error: a reference cycle
        raise


def split_address(address: str) -> tuple[str, str]:
    """Split `host:port` or `[v6]:port`. Raises ValueError with the messages of Go's dialer."""
    host, colon, port = address.rpartition(":")
    if not colon:
        raise ValueError(f"dial tcp: address {address}: missing port in address")
    if host.startswith("[") and host.endswith("]"):
        host = host[1:-1]
    elif ":" in host:
        raise ValueError(f"dial tcp: address {address}: too many colons in address")
    return host or "127.0.0.1", port


def port_number(port: str) -> int | None:
    """Parse a port number. Raises ValueError if it is out of range.

    Return 0 if `port` is empty, and None if it is a name such as "http", which must be looked up.
    """
    if not port:
        return 0
    if not re.fullmatch(r"[+-]?[0-9]+", port):
        return None
    if len(port) > 10 or not 0 <= int(port) <= 65535:
        raise ValueError(f"dial tcp: address {port}: invalid port")
    return int(port)


def describe_dial_error(error: BaseException, host: str, port: int) -> str:
    """Describe a connection error with the same text as Consul's checks."""
    target = host_port(host, port)
    if lookup := names.failed_lookup(error):
        return f"dial tcp: {lookup}"
    if isinstance(error, TimeoutError) and error.errno is None:
        return f"dial tcp {target}: i/o timeout"
    if isinstance(error, OSError):
        number = error.errno
        if number is None or number < 0 or number not in errno.errorcode:
            return f"dial tcp {target}: connect: {str(error).lower()}"
        return f"dial tcp {target}: connect: {os.strerror(number).lower()}"
    return f"dial tcp {target}: {error}"
