"""Resets the connections to Consul's agent that predate the redirect, so that their clients reconnect to Rostra's.

Each is reset while it is silent. That is checked right before, through the kernel's sock_diag interface: a client could
send a write in the time that `ss --kill` takes to start. An open blocking query fails once. Vault and `consul lock`
repeat theirs, and keep their locks.
"""

from __future__ import annotations

import errno
import ipaddress
import os
import socket
import struct
import time
from collections.abc import Sequence

from rostra.cli.commands.migrate_redirect import run
from rostra.cli.errors import Failed
from rostra.wire.front import RELAY_NETWORK, Port

#: After this time, a connection is reset even if it is busy.
DRAIN_S = 10.0
#: A request that has been open for this long is taken for a blocking query.
BLOCKING_MS = 3000

# From linux/sock_diag.h and linux/inet_diag.h.
_NETLINK_SOCK_DIAG = 4
_FIND = 20
_DESTROY = 21
_ERROR = 2
_TCP_INFO = 2
_ESTABLISHED = 1
_HEADER = struct.Struct("IHH8x")  # length, type, flags
_REQUEST = struct.Struct("BBBxI48s")  # family, protocol, attributes, states, socket ID
_SOCKET = struct.Struct("xB2x48s4xI12x")  # state, socket ID, unread bytes
_SILENCE = struct.Struct("44xI4xI")  # of tcp_info: milliseconds since data was sent, and received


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


def close_direct_connections(ports: Sequence[Port], *, at_once: bool = False) -> int:
    """Reset the connections that bypass the redirect, and return their number. Raises Failed."""
    began = time.monotonic()
    closed = 0
    while found := direct_connections(ports):
        elapsed_s = time.monotonic() - began
        try:
            if elapsed_s > 3 * DRAIN_S:
                raise OSError(errno.ETIMEDOUT, "they still bypass the redirect")
            with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, _NETLINK_SOCK_DIAG) as kernel:
                closed += sum(_reset_if_silent(kernel, ends, DRAIN_S if at_once else elapsed_s) for ends in found)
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
    served = {line.split()[4].rpartition(":")[2] for line in run("ss", "-Htna", at_servers).splitlines()}
    broken = [ends for ends in clients if _is_local(*ends) and ends[0].rpartition(":")[2] not in served]
    try:
        with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, _NETLINK_SOCK_DIAG) as kernel:
            return sum(_reset_if_silent(kernel, ends, DRAIN_S) for ends in broken)
    except OSError as error:
        raise Failed(f"cannot close the connections that have lost their server: {error.strerror}") from None


def _is_local(client: str, server: str) -> bool:
    return server.startswith("127.") or client.rpartition(":")[0] == server.rpartition(":")[0]


def _reset_if_silent(kernel: socket.socket, ends: list[str], elapsed_s: float) -> bool:
    family = socket.AF_INET6 if ends[0].startswith("[") else socket.AF_INET
    hosts, _, ports = zip(*(end.rpartition(":") for end in ends), strict=True)
    addresses = [socket.inet_pton(family, host.partition("%")[0].strip("[]")) for host in hosts]
    found = _request(kernel, _FIND, family, struct.pack("!HH16s16s4xq", *map(int, ports), *addresses, -1))
    if not found:
        return False
    state, socket_id, unread = _SOCKET.unpack_from(found)
    if state != _ESTABLISHED:  # for a connection that has ended, the kernel finds the listener
        return False
    sent_ms, received_ms = _SILENCE.unpack_from(_attribute(found[_SOCKET.size :], _TCP_INFO))
    # Over HTTP/2, Consul also sends data before its response. So prefer a long pause, and accept ever shorter ones.
    is_answered = 1000 / 2**elapsed_s < sent_ms <= received_ms
    if elapsed_s < DRAIN_S and (unread or not (is_answered or min(sent_ms, received_ms) > BLOCKING_MS)):
        return False
    _request(kernel, _DESTROY, family, socket_id)
    return True


def _request(kernel: socket.socket, kind: int, family: int, socket_id: bytes) -> bytes:
    """Return the kernel's description of a socket, or b"" if the socket is gone. Raises OSError."""
    body = _REQUEST.pack(family, socket.IPPROTO_TCP, 1 << (_TCP_INFO - 1), 1 << _ESTABLISHED, socket_id)
    flags = 5 if kind == _DESTROY else 1  # a request, with or without an acknowledgement
    kernel.send(_HEADER.pack(_HEADER.size + len(body), kind, flags) + body)
    reply = kernel.recv(8192)
    if _HEADER.unpack_from(reply)[1] != _ERROR:
        return reply[_HEADER.size :]
    code = -struct.unpack_from("i", reply, _HEADER.size)[0]
    if code not in (0, errno.ENOENT, errno.ESTALE):
        raise OSError(code, os.strerror(code))
    return b""


def _attribute(attributes: bytes, wanted: int) -> bytes:
    while attributes:
        length, kind = struct.unpack_from("HH", attributes)
        if kind == wanted:
            return attributes[4:length]
        attributes = attributes[(length + 3) & ~3 :]
    raise OSError(errno.ENOTSUP, "the kernel does not describe them")
