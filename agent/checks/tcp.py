"""The TCP check, and the connections of the other checks.

A TCP check passes when a connection to host:port opens within the timeout, with TLS if the check asks.
"""

import asyncio
import errno
import os
import re
import socket
import ssl
from contextlib import suppress

from aiohappyeyeballs import start_connection

from rostra.agent.checks.check import CRITICAL, PASSING, Result
from rostra.agent.checks.spec import CheckSpec
from rostra.agent.checks.tls import check_context
from rostra.runtime.clients import client_tls
from rostra.runtime.concurrency.side_threads import SideThreads
from rostra.runtime.network import event_loop, names
from rostra.runtime.network.targets import ANYWHERE, Targets
from rostra.wire.values.address import host_port

#: nsswitch can send the lookup of a port name to a directory server.
_SERVICE_LOOKUPS = SideThreads(4, "port names")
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


async def run(spec: CheckSpec, targets: Targets = ANYWHERE, *, awaits_close: bool = False) -> Result:
    """Try to connect once. Network and TLS errors become a critical result.

    The kernel also accepts connections for a process that hangs. With `awaits_close`, the check therefore half-closes
    its connection, and passes only if the process reacts.
    """
    address = spec.tcp
    try:
        host, name = split_address(address)
        number = port_number(name)
        port = await _SERVICE_LOOKUPS.run(_service_port, name) if number is None else number
    except (OSError, ValueError) as error:
        return Result(CRITICAL, str(error))
    is_connected = False
    try:
        async with asyncio.timeout(spec.timeout_s):
            if spec.tcp_use_tls:
                await _handshake(spec, host, port, targets)
            else:
                with await dial(host, port, targets) as sock:
                    is_connected = True
                    if awaits_close:
                        await _wait_for_close(sock)
    except ssl.SSLError as error:
        return Result(CRITICAL, f"tls: {client_tls.describe(error)}")
    except (OSError, TimeoutError, ValueError) as error:
        if is_connected:
            problem = f"the port is open, but its process did not respond within {spec.timeout_s:g}s"
            return Result(CRITICAL, f"TCP connect {address}: {problem}. Restart the process if it hangs.")
        return Result(CRITICAL, describe(error, host, port))
    except Refused as error:
        return Result(CRITICAL, f"dial tcp {host_port(host, port)}: {error}")
    return Result(PASSING, f"{'TCP+TLS' if spec.tcp_use_tls else 'TCP'} connect {address}: Success")


async def _wait_for_close(sock: socket.socket) -> None:
    with suppress(OSError):  # a reset is a reaction too
        sock.shutdown(socket.SHUT_WR)
        await asyncio.get_running_loop().sock_recv(sock, 1)


async def _handshake(spec: CheckSpec, host: str, port: int, targets: Targets) -> None:
    context = await check_context(spec)
    try:
        transport, _ = await asyncio.get_running_loop().create_connection(
            asyncio.Protocol,
            sock=await dial(host, port, targets),
            ssl=context,
            server_hostname=spec.tls_server_name or host,
        )
    except ConnectionResetError:
        raise ConnectionError("the connection ended during the TLS handshake") from None
    transport.abort()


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


def _service_port(name: str) -> int:
    """Return the port number for a name such as "http". Raises ValueError if the name is unknown.

    The name is looked up in /etc/services first. A built-in list is the fallback, because small container images lack
    that file.
    """
    try:
        return socket.getservbyname(name.lower(), "tcp")
    except OSError, ValueError:
        known = _SERVICES.get(name.lower())
        if known is None:
            raise ValueError(f"dial tcp: address tcp/{name}: unknown port") from None
        return known


_SERVICES = {"domain": 53, "ftp": 21, "ftps": 990, "http": 80, "https": 443, "imap2": 143, "imap3": 220, "imaps": 993}
_SERVICES |= {"pop3": 110, "pop3s": 995, "smtp": 25, "ssh": 22, "telnet": 23}


def describe(error: BaseException, host: str, port: int) -> str:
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
