"""A listening socket of a sidecar or mesh gateway, and its transfer to the next process at a hot restart."""

import errno
import os
import socket
from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import partial
from queue import SimpleQueue
from typing import Any, Final

from rostra.connect_proxy import unix
from rostra.connect_proxy.flows import OPEN_FILES, Flows
from rostra.connect_proxy.gateway import liveness
from rostra.connect_proxy.hot_restart import (
    JOIN,
    RELEASE,
    give_to,
    share,
    take_all,
)
from rostra.connect_proxy.log import Log
from rostra.connect_proxy.loop import LEVEL, Loop
from rostra.connect_proxy.outbound import Outbound
from rostra.connect_proxy.relay import tune
from rostra.connect_proxy.session import ConnectionStats, Edge
from rostra.connect_proxy.snapshot import Address
from rostra.runtime.network import names
from rostra.runtime.network.listeners import new_socket
from rostra.wire.values.address import unmapped

ACCEPTS_PER_TURN: Final = 16
#: While this many handshake steps wait for the CPU, the public port accepts nothing. A burst from Envoy, which does not
#: pace its handshakes, then waits in the kernel's queue instead of evicting its own first connections.
WAITING_STEPS_MAX: Final = 128
_BACKLOG: Final = 4096
#: A listener's callback for a new connection and its remote host.
Accept = Callable[[socket.socket, str], None]
_OBEY_S: Final = 2.0
_BIND_RETRY_S: Final = (0.25, 1.0, 5.0)


class ListenerOwner(ABC):
    """A sidecar or a mesh gateway, as far as both handle their listeners and hot restarts alike."""

    log: Log
    loop: Loop
    flows: Flows
    _listeners: Mapping[Any, Listener]
    _succeeded: Callable[[], None] | None

    @property
    def envoy_user_id(self) -> int:
        return 0  # unless its listeners can move to Envoy

    @abstractmethod
    def has_room(self, edge: Edge | None = None, host: str = "") -> bool: ...

    @abstractmethod
    def _retire(self) -> None: ...

    def stop(self) -> None:
        """Stop the loop. Safe to call from any thread or a signal handler."""
        self.loop.stop()

    def share_ports(self) -> None:
        """Allow a successor process to listen on our ports. Safe to call from a signal handler."""
        self.loop.post(partial(self._share_ports, True))

    def retire(self) -> None:
        """Drain and exit, because a successor has taken over. Safe to call from a signal handler."""
        self.loop.post(self._retire)

    def listening(self) -> None:
        """Complete a hot restart once all listeners are bound. Call this after each change of the listeners."""
        if self._succeeded is not None and all(listener.bound for listener in self._listeners.values()):
            succeeded, self._succeeded = self._succeeded, None
            self._share_ports(False)  # two services that were given one port must not pass unnoticed
            succeeded()

    @property
    def is_succeeding(self) -> bool:
        """Return whether a hot restart is in progress, so that the predecessor still has the ports."""
        return self._succeeded is not None

    def _share_ports(self, is_shared: bool) -> None:
        for listener in self._listeners.values():
            listener.share(is_shared)

    def _on_loop(self, call: Callable[[], object]) -> object:
        answer: SimpleQueue[object] = SimpleQueue()
        self.loop.post(lambda: answer.put(call()))
        return answer.get(timeout=_OBEY_S)


class Listener:
    """One listening socket. If its port is in use, the listener logs that once and retries until the port is free."""

    def __init__(
        self,
        proxy: ListenerOwner,
        key: tuple[str, Address],
        accept: Accept,
        fix: str,
        stats: ConnectionStats,
        handover: str,
        outbound: Outbound | None = None,
        *,
        dual_stack: bool = True,
    ) -> None:
        """Start listening. The listener's connections are counted in `stats`.

        `fix` names the setting to change if the address is in use.
        """
        self.key = key
        self.stats = stats
        self.handover = handover
        self.bound = ""
        self._proxy = proxy
        self._accept = accept
        self._outbound = outbound
        self._fix = fix
        self._dual_stack = dual_stack
        self._socket: socket.socket | None = None
        self._is_closed = False
        self._attempts = 0
        self._inode = 0  # of its Unix socket
        self._open()

    def close(self) -> None:
        self._is_closed = True
        if self._socket is not None:
            self._proxy.loop.remove(self._socket.fileno())
            if self._inode:
                unix.remove(self.key[1].path, self._inode)
            self._socket.close()
            self._socket = None

    def share(self, is_shared: bool) -> None:
        if self._socket is not None and not self._inode:
            share(self._socket, is_shared or bool(self.handover))
        elif self._socket is not None and not self.handover and unix.is_abandoned(self.key[1].path, self._inode):
            self.close()  # a successor has replaced the socket file, and then failed
            self._is_closed = False
            self._open()

    def hand_over(self, handover: str) -> None:
        """Perform one step of moving this listener to or from Envoy, or from a draining proxy to its successor.

        `handover` names the step: SHARE, RELEASE or JOIN (see `hot_restart.py`). It is "" if the listener is not being
        moved.
        """
        if handover == JOIN and self._socket is not None and not self.handover:
            return  # it has the port to itself
        if handover != self.handover:
            may_be_free = JOIN in (handover, self.handover)
            self.handover = handover
            if self._socket is None and may_be_free:
                self._open(retries=False)
                self._proxy.loop.call_later(_BIND_RETRY_S[0], partial(self._open, retries=False))
            elif self._socket is not None and not self._inode:
                self._share_with_envoy(self._socket)
                if handover == RELEASE:
                    with suppress(OSError):  # Envoy could not join, and binds the port once it is free
                        take_all(self._socket)

    def _share_with_envoy(self, sock: socket.socket) -> None:
        with suppress(OSError):  # then the port changes hands with a short gap
            give_to(sock, self._proxy.envoy_user_id if self.handover else os.geteuid())
        share(sock, bool(self.handover) or self._proxy.is_succeeding)

    def _open(self, *, retries: bool = True) -> None:
        if self._is_closed or self._socket is not None:
            return
        name, address = self.key
        log = self._proxy.log
        loop = self._proxy.loop
        sock: socket.socket | None = None
        try:
            if address.path:
                sock = socket.socket(socket.AF_UNIX)
            else:
                sock = new_socket(address.host, dual_stack=self._dual_stack)
            self._listen(sock, address)
        except OSError as error:
            if sock is not None:
                sock.close()
            if not retries:
                return
            if self._attempts == 0:
                why = "the address is in use" if error.errno == errno.EADDRINUSE else error.strerror
                log.error(
                    "cannot listen",
                    listener=name,
                    address=address,
                    error=why,
                    change=self._fix,
                    retrying="until it works",
                )
            loop.call_later(_BIND_RETRY_S[min(self._attempts, len(_BIND_RETRY_S) - 1)], self._open)
            self._attempts += 1
            return
        sock.setblocking(False)
        self._socket = sock
        self.bound = address.path or str(Address(*sock.getsockname()[:2]))
        loop.add(sock.fileno(), self._on_event, LEVEL)
        log.info("listening", listener=name, address=self.bound)
        if self._attempts:
            self._proxy.listening()

    def _listen(self, sock: socket.socket, address: Address) -> None:
        joins = self._proxy.is_succeeding or self.handover == JOIN
        if address.path:
            self._inode = unix.listen(sock, address.path, address.mode, _BACKLOG, takes_over=joins)
            return
        (liveness.keep_alive if self.key[0] == "public" else tune)(sock)
        if joins or self.handover:
            self._share_with_envoy(sock)
        if address.host and not names.is_literal(address.host):  # `bind` would look it up on the loop
            raise OSError(errno.EADDRNOTAVAIL, "the host name is not resolved")
        sock.bind((address.host, address.port))
        sock.listen(_BACKLOG)
        if joins:
            take_all(sock)

    def _on_event(self, _mask: int) -> None:
        for _ in range(ACCEPTS_PER_TURN):
            listener = self._socket
            if listener is None:
                return
            if self.key[0] == "public" and self._proxy.loop.slow_steps >= WAITING_STEPS_MAX:
                return
            try:
                sock, peer = listener.accept()
            except BlockingIOError:
                return
            except OSError as error:
                if error.errno in (errno.EMFILE, errno.ENFILE, errno.ENOBUFS, errno.ENOMEM):
                    self._proxy.log.limited("warn", "cannot accept: too few file descriptors or memory", self.key[0])
                    if error.errno == errno.EMFILE:
                        self._proxy.flows.refused(OPEN_FILES)
                    self._pause(listener, 0.1)
                    return
                continue  # the peer is gone already
            host = "127.0.0.1" if self._inode else unmapped(peer[0])
            if not self._proxy.has_room(self._outbound.edge if self._outbound else None, host):
                sock.close()
                continue
            sock.setblocking(False)
            self._accept(sock, host)

    def _pause(self, listener: socket.socket, pause_s: float) -> None:
        """Leave new connections in the kernel's queue for a while."""
        self._proxy.loop.remove(listener.fileno())
        self._proxy.loop.call_later(pause_s, partial(self._resume, listener))

    def _resume(self, listener: socket.socket) -> None:
        if self._socket is listener:
            self._proxy.loop.add(listener.fileno(), self._on_event, LEVEL)
