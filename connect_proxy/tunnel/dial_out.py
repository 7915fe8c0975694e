"""The dialling end of tunnels: keeps a control connection to each reachable gateway, and opens its idle connections."""

import errno
import os
import socket
from collections import Counter
from contextlib import suppress
from typing import Final, Protocol

from rostra.connect_proxy.host_names import HostNames
from rostra.connect_proxy.log import Log
from rostra.connect_proxy.loop import Loop
from rostra.connect_proxy.relay import family_of, tune
from rostra.connect_proxy.snapshot import Endpoint
from rostra.connect_proxy.tls import PeerCertificate, TlsError
from rostra.connect_proxy.tunnel.control import Control
from rostra.connect_proxy.tunnel.protocol import (
    ACKNOWLEDGEMENT,
    CONNECT_S,
    CONTROL_SUFFIX,
    POOL_MAX,
    REFUSAL,
    TICKET,
    idle_preamble,
)
from rostra.connect_proxy.tunnel.sites import SiteContexts, TunnelConfig, TunnelSite
from rostra.runtime.concurrency.backoff import NO_JITTER, Backoff
from rostra.wire.values.address import host_port

#: The first pause between attempts.
RETRY_S = 0.05
#: The longest pause, which is well below `pools.FIRST_CONTACT_S`.
RETRY_MAX_S = 1.0
#: An idle connection that the other gateway has neither used nor replaced for this long is closed.
ABANDONED_S: Final = 60.0


class Gateway(Protocol):
    """The interface through which the dialling end uses its gateway."""

    host_names: HostNames

    def has_room(self, *, host: str) -> bool: ...

    def make_room(self, host: str) -> bool: ...

    def accept_tunnelled(self, sock: socket.socket, host: str) -> None:
        """Route a paired connection that leads to the gateway at `host`. The caller's ClientHello is still unread."""


class DialOut:
    """The tunnels that begin at this gateway."""

    def __init__(self, loop: Loop, log: Log, gateway: Gateway) -> None:
        self.loop = loop
        self.log = log
        self.gateway = gateway
        #: Counters by (site, event).
        self.events: Counter[tuple[str, str]] = Counter()
        self._dialers: dict[tuple[str, Endpoint], _Dialer] = {}

    def configure(self, contexts: SiteContexts | None, config: TunnelConfig | None) -> None:
        """Dial the gateways of `config.dialled`, and close all other tunnels."""
        before, self._dialers = self._dialers, {}
        if config is not None and contexts is not None:
            wanted = {(one.name, at): one for one in config.dialled for at in one.endpoints}
            for key, site in wanted.items():
                dialer = self._dialers[key] = (
                    before.pop(key) if key in before else _Dialer(self, key[1], site, contexts)
                )
                dialer.configure(site, contexts, config.trust_domain + CONTROL_SUFFIX)
        for dialer in before.values():
            dialer.stop()

    @property
    def idle_count(self) -> int:
        return sum(len(dialer.idle) for dialer in self._dialers.values())

    def gauges(self) -> dict[str, dict[str, int]]:
        """Return each site's numbers of dialled gateways, control connections and idle connections."""
        found: dict[str, Counter[str]] = {}
        for (site, _), dialer in list(self._dialers.items()):
            counts = {"gateways": 1, "tunnels": int(dialer.current is not None), "idle": len(dialer.idle)}
            found.setdefault(site, Counter()).update(counts)
        return {site: dict(counts) for site, counts in found.items()}


class _Dialer:
    """Keeps a tunnel to one gateway. After a change of the leaf, the old tunnel serves until the new one is up."""

    def __init__(self, owner: DialOut, endpoint: Endpoint, site: TunnelSite, contexts: SiteContexts) -> None:
        self.owner = owner
        self._endpoint = endpoint
        self.site = site
        self._contexts = contexts
        self.address = endpoint.address, endpoint.port  # resolved at each dial, and then used for the idle connections
        self.current: Control | None = None
        self.idle: dict[_Idle, Control] = {}
        self._next: Control | None = None  # not yet accepted by the other gateway
        self._server_name = ""
        self._is_stopped = False
        self._backoff = Backoff(RETRY_S, RETRY_MAX_S, jitter=NO_JITTER)
        self._accepted_at = 0.0
        self.deadline_s = 0.0

    def configure(self, site: TunnelSite, contexts: SiteContexts, server_name: str) -> None:
        is_new = contexts is not self._contexts or server_name != self._server_name
        self.site = site
        self._contexts = contexts
        self._server_name = server_name
        if self.current is not None and self.current.certificate is not None:
            self.identified(self.current, self.current.certificate)
        if is_new and self._next is not None:
            self._next.close("this gateway has a new certificate")
        elif is_new:
            self.owner.loop.expect(self, 0.001)

    def stop(self) -> None:
        self._is_stopped = True
        self.owner.loop.relieve(self)
        for control in filter(None, (self._next, self.current)):
            control.close("stopped")
        for idle in list(self.idle):
            idle.expired()

    def expired(self) -> None:
        """Open a control connection. The loop calls this after each pause."""
        if self._next is not None:
            return
        try:
            at = self._endpoint
            self.address = self.owner.gateway.host_names.addresses_of(at.address, at.port)[0], at.port
            contexts = self._contexts.of(self.site)
            tls = contexts.connect(self._server_name, "", *self.address)
            self._next = Control(self.owner.loop, _connect(*self.address), contexts, tls, self)
        except (OSError, TlsError) as error:
            self._retry(_reason(error))
        else:
            self._next.start()

    def identified(self, control: Control, certificate: PeerCertificate) -> None:
        if certificate.uri.lower() not in self.site.identities:
            control.close(f"{certificate.uri[:256]!r} is not a mesh gateway of {self.site.name}")

    def received(self, control: Control, kind: bytes, ticket: bytes) -> None:
        owner = self.owner
        where = host_port(*self.address)
        if kind == REFUSAL:
            control.close(f"{self.site.name} does not know this gateway as one that dials out; is the link active?")
        elif control is self._next:
            previous = self.current
            self.current = control
            self._next = None
            self._accepted_at = owner.loop.now
            if previous is not None:
                previous.close("replaced")
            else:
                owner.log.limited("info", "opened a tunnel", where, site=self.site.name, gateway=where)
        if kind == TICKET and not control.is_closed:
            gateway = owner.gateway
            host = self.address[0]
            try:
                if len(self.idle) >= 2 * POOL_MAX or not (gateway.has_room(host=host) and gateway.make_room(host)):
                    raise OSError("too many connections")
                self.idle[_Idle(self, _connect(*self.address), ticket)] = control
            except OSError as error:
                self.idle_failed(_reason(error))

    def idle_failed(self, reason: str) -> None:
        site = self.site.name
        where = host_port(*self.address)
        self.owner.events[site, "idle_failed"] += 1
        self.owner.log.limited("warn", "cannot refill a tunnel", where, site=site, gateway=where, reason=reason)

    def closed(self, control: Control, reason: str) -> None:
        if control is self._next:
            self._next = None
        elif control is self.current:
            self.current = None
            if self.owner.loop.now - self._accepted_at > RETRY_MAX_S:
                self._backoff.reset()
        else:
            return  # the other gateway closes the idle connections of a replaced tunnel, unless it has just used them
        for idle in [idle for idle, its in self.idle.items() if its is control]:
            idle.expired()
        if not self._is_stopped:
            self._retry(reason)

    def _retry(self, reason: str) -> None:
        owner = self.owner
        site = self.site.name
        where = host_port(*self.address)
        owner.events[site, "dial_failed"] += 1
        owner.gateway.host_names.failed(*self.address)
        pause_s = self._backoff.next_s()
        if pause_s >= RETRY_MAX_S:  # earlier failures are normal while the other site learns of this gateway
            owner.log.limited("warn", "cannot open a tunnel; retrying", where, site=site, gateway=where, reason=reason)
        owner.loop.expect(self, pause_s)


class _Idle:
    """An idle connection, from its dial until a caller's ClientHello arrives on it."""

    def __init__(self, dialer: _Dialer, sock: socket.socket, ticket: bytes) -> None:
        self._dialer = dialer
        self._sock = sock
        self._loop = dialer.owner.loop
        self._preamble = idle_preamble(ticket)
        self.deadline_s = 0.0
        self._loop.add(sock.fileno(), self._on_event)
        self._loop.expect(self, CONNECT_S)

    def expired(self) -> None:
        self._leave()
        self._sock.close()

    def _leave(self) -> None:
        del self._dialer.idle[self]
        self._loop.relieve(self)
        self._loop.remove(self._sock.fileno())

    def _on_event(self, _mask: int) -> None:
        dialer = self._dialer
        try:
            if self._preamble:
                self._sock.send(self._preamble)
                self._preamble = b""
                self._loop.expect(self, ABANDONED_S)
            is_paired = bool(self._sock.recv(1, socket.MSG_PEEK)) and bool(self._sock.send(ACKNOWLEDGEMENT))
        except BlockingIOError:
            return
        except OSError as error:
            is_paired = False
            if self._preamble:
                dialer.idle_failed(_reason(error))
        self._leave()
        if is_paired:
            dialer.owner.events[dialer.site.name, "paired"] += 1
            dialer.owner.gateway.accept_tunnelled(self._sock, dialer.address[0])
        else:
            self._sock.close()


def _reason(error: Exception) -> str:
    return error.strerror if isinstance(error, OSError) and error.strerror else str(error)


def _connect(host: str, port: int) -> socket.socket:
    """Start to connect to an IP address. Raises OSError."""
    family = family_of(host, "")
    socket.inet_pton(family, host)  # resolving a name would block the loop
    sock = socket.socket(family, socket.SOCK_STREAM | socket.SOCK_NONBLOCK)
    code = errno.EADDRNOTAVAIL
    with suppress(OSError):
        tune(sock)
        code = sock.connect_ex((host, port))
    if code not in (0, errno.EINPROGRESS):
        sock.close()
        raise OSError(code, os.strerror(code))
    return sock
