"""Resets the connections to Consul's agent that predate the redirect, so that their clients reconnect to Rostra's.

Each is reset while it is silent. That is checked right before, through the kernel's sock_diag interface: a client could
send a write in the time that `ss --kill` takes to start. An open blocking query fails once. Vault and `consul lock`
repeat theirs, and keep their locks.
"""

import errno
import ipaddress
import time
from collections.abc import Sequence

from rostra.cli.errors import Failed, failing_on_os_error
from rostra.cli.firewall import kernel_sockets
from rostra.cli.firewall.migrate_redirect import run
from rostra.runtime.migration.front import RELAY_NETWORK, Port
from rostra.wire.values.address import split_host_port

#: After this time, a connection is reset even if it is busy.
DRAIN_S = 10.0
#: A request that has been open for this long is taken for a blocking query.
BLOCKING_MS = 3000


def direct_connections(ports: Sequence[Port]) -> list[list[str]]:
    """Return Consul's address and the client's, for each HTTP or gRPC connection that bypasses the redirect."""
    listeners = " or ".join(
        f"sport = :{port}" if ipaddress.ip_address(host).is_unspecified else f"src [{host}]:{port}"
        for protocol, host, port, front in ports
        if front and protocol != "dns"
    )
    if not listeners:
        return []
    listed = run("ss", "-Htn", "state", "established", f"( {listeners} ) and not dst {RELAY_NETWORK}")
    return [line.split()[2:4] for line in listed.splitlines()]


def require_closable(ports: Sequence[Port]) -> None:
    """Raise Failed if Consul has clients whose connections this kernel cannot reset."""
    if (obstacle := kernel_sockets.reset_obstacle()) and (found := direct_connections(ports)):
        clients = ", ".join(client for _, client in found[:10])
        raise Failed(
            f"this host was not fronted, because {obstacle}. Stop Consul's clients at {clients} first."
            " Or add -force, then restart them, and run this again"
        )


def close_direct_connections(ports: Sequence[Port], *, at_once: bool = False) -> int:
    """Reset the connections that bypass the redirect, and return their number. Raises Failed."""
    began = time.monotonic()
    closed = 0
    while found := direct_connections(ports):
        elapsed_s = time.monotonic() - began
        try:
            if elapsed_s > 3 * DRAIN_S:
                raise OSError(errno.ETIMEDOUT, "they still bypass the redirect")
            closed += sum(_reset_if_silent(ends, DRAIN_S if at_once else elapsed_s) for ends in found)
        except OSError as error:
            clients = ", ".join(client for _, client in found[:10])
            advice = f"restart the clients at {clients}, and run this again"
            raise Failed(f"cannot close the connections to Consul ({error.strerror}): {advice}") from None
        if at_once:  # the redirect may be missing again, so that new ones keep arriving
            break
        time.sleep(0.01)
    return closed


def close_broken_connections(ports: Sequence[Port]) -> int:
    """Reset the local clients whose redirected connection has no server's end, and return their number.

    While the redirect is missing, a response resets only the server's end, and the client waits for ever.
    """
    to_consul = " or ".join(f"dport = :{port.of_consul}" for port in ports)
    clients = [line.split()[2:4] for line in run("ss", "-Htn", "state", "established", to_consul).splitlines()]
    at_servers = " or ".join(f"sport = :{number}" for port in ports for number in port[2:])
    served = {split_host_port(line.split()[4])[1] for line in run("ss", "-Htna", at_servers).splitlines()}
    broken = [ends for ends in clients if _is_local(*ends) and split_host_port(ends[0])[1] not in served]
    with failing_on_os_error("cannot close the connections that have lost their server"):
        return sum(_reset_if_silent(ends, DRAIN_S) for ends in broken)


def _is_local(client: str, server: str) -> bool:
    return server.startswith("127.") or split_host_port(client)[0] == split_host_port(server)[0]


def _reset_if_silent(ends: list[str], elapsed_s: float) -> bool:
    if not (found := kernel_sockets.find(ends)):
        return False
    sent_ms = found.sent_ms
    received_ms = found.received_ms
    # Over HTTP/2, Consul also sends data before its response. So prefer a long pause, and accept ever shorter ones.
    is_answered = 1000 / 2**elapsed_s < sent_ms <= received_ms
    if elapsed_s < DRAIN_S and (found.unread or not (is_answered or min(sent_ms, received_ms) > BLOCKING_MS)):
        return False
    kernel_sockets.reset(found)
    return True
