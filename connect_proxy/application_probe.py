"""Find out whether the application listens, without opening a connection to it.

A caller tries another instance only until its TLS handshake completes, which in TLS 1.3 is before the sidecar knows the
caller. So the sidecar probes before it responds, and the application must not notice: anybody can cause a probe.

A TCP probe withholds the last ACK of the TCP handshake and sends a reset instead, so `accept` never returns it. A Unix
socket is probed with the wrong socket type. The kernel refuses either within the `connect` call if the application is
on this host, also in a container. `agent/proxies/xds/filters/application_probe.lua` does the same in Envoy.

The probe binds its socket before it connects. A stopped application leaves connections in TIME_WAIT, and the kernel
does not refuse a SYN from the source port of one. Linux gives even ports to `connect` and odd ones to `bind`.
"""

import errno
import socket
import struct
from contextlib import suppress
from typing import Final

from rostra.connect_proxy import unix
from rostra.connect_proxy.session import Dial
from rostra.runtime.network import names
from rostra.wire.values.address import is_address

_RESET: Final = struct.pack("ii", 1, 0)  # SO_LINGER: close() sends RST


def listening_address(host: str, port: int) -> str:
    """Return the loopback address that a proxy would reach as `localhost`. Return any other `host` unchanged."""
    if host != names.LOCALHOST:
        return host
    for address in names.loopbacks():
        with suppress(OSError):
            if is_refused(Dial(address, port, 0.0)):
                continue
        return address
    return names.loopbacks()[0]


def is_refused(target: Dial) -> bool:
    """Return whether a connection to `target` would be refused. This never waits, and returns False in doubt.

    Raises OSError if the probe cannot be made.
    """
    if target.path:
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as probe:
            return unix.connect(probe, target.path) == errno.ECONNREFUSED
    if not is_address(target.host):  # `connect` would look up a host name
        return False
    family = socket.AF_INET6 if ":" in target.host else socket.AF_INET
    with socket.socket(family, socket.SOCK_STREAM | socket.SOCK_NONBLOCK) as probe:
        probe.setsockopt(socket.IPPROTO_TCP, socket.TCP_DEFER_ACCEPT, 1)  # on a client, this delays the ACK
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _RESET)
        probe.bind(("", 0))
        if probe.getsockname()[1] == target.port:  # it could connect to itself; a second probe gets another port
            return is_refused(target)
        probe.connect_ex((target.host, target.port))
        return probe.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR) == errno.ECONNREFUSED
