"""The TCP check. It passes if a connection to host:port opens within the timeout, with TLS if the check asks."""

import asyncio
import socket
import ssl
from contextlib import suppress

from rostra.agent.checks.check import CRITICAL, PASSING, Result
from rostra.agent.checks.dial import Refused, describe_dial_error, dial, port_number, split_address
from rostra.agent.checks.spec import CheckSpec
from rostra.agent.checks.tls import check_context
from rostra.runtime.clients import client_tls
from rostra.runtime.concurrency.side_threads import SideThreads
from rostra.runtime.network.targets import ANYWHERE, Targets
from rostra.wire.values.address import host_port

#: nsswitch can send the lookup of a port name to a directory server.
_SERVICE_LOOKUPS = SideThreads(4, "port names")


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
        return Result(CRITICAL, describe_dial_error(error, host, port))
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
