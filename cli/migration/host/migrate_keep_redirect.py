"""`rostra migrate keep-redirect`: the root process that restores the redirect after a firewall has removed it."""

import ipaddress
import math
import os
import socket
import stat
import time
from collections.abc import Sequence
from contextlib import suppress

from rostra.cli.command import Call, Command
from rostra.cli.errors import Failed, UsageError
from rostra.cli.firewall import migrate_redirect as network
from rostra.cli.firewall.firewall_watch import keep
from rostra.cli.migration.host.migrate_drain import DRAIN_S, close_broken_connections, close_direct_connections
from rostra.cli.output import note
from rostra.runtime.migration.front import PROTOCOLS, Port


def _keep(call: Call) -> None:
    ports = [_port(word) for word in call.args]
    if not ports:
        raise UsageError("name the ports to redirect, or let `rostra migrate front` start this command")
    network.require_tools()
    keep(_Redirect(ports).restore, _control_sockets())


def _port(word: str) -> Port:
    with suppress(ValueError):
        protocol, host, of_consul, front = word.split(",")
        port = Port(protocol, str(ipaddress.ip_address(host)), int(of_consul), int(front))
        if protocol in PROTOCOLS and all(0 < number < 65536 for number in port[2:]):
            return port
    raise UsageError(f"{word!r} is not a redirect such as http,127.0.0.1,8500,28500")


def _control_sockets() -> list[socket.socket]:
    """Return the listener at `KEEPER_SOCKET`, which is the standard input on a host without systemd."""
    return [socket.socket(fileno=0)] if stat.S_ISSOCK(os.fstat(0).st_mode) else []


class _Redirect:
    def __init__(self, ports: Sequence[Port]) -> None:
        self._ports = ports
        self._expected = _listed()
        self._close_at = time.monotonic() + 2 * DRAIN_S  # `front` first probes, and closes silent connections

    def restore(self) -> None:
        """Restore the rules if they have changed, and close the connections that this affected. Raises Failed."""
        if "dnat" not in self._expected or _listed() != self._expected:
            network.run("nft", "-f", "-", stdin=network.rules(self._ports))
            self._expected = _listed()
            self._close_at = 0.0
            note("The redirect of Consul's ports was removed or changed, and is restored.")
        if time.monotonic() >= self._close_at:
            if closed := close_direct_connections(self._ports, at_once=True) + close_broken_connections(self._ports):
                note(f"Closed {closed} connections that did not reach Rostra's agent.")
            self._close_at = math.inf


def _listed() -> str:
    """Return the table, or "". Its handles reveal a table that was deleted and loaded again."""
    with suppress(Failed):
        return network.run("nft", "--handle", f"list table {network.TABLE}")
    return ""


KEEP_REDIRECT = Command(
    "migrate keep-redirect PROTOCOL,ADDRESS,FROM,TO...",
    "Restore the redirect of Consul's ports whenever a firewall removes it",
    _keep,
    text="`migrate front` starts this as root. It also closes the connections that reached Consul meanwhile.",
    max_args=None,
    example="rostra migrate keep-redirect http,127.0.0.1,8500,28500",
)
