"""Opens the TCP connections to other nodes, from this node's `bind_addr` if that is a specific address.

On a host with several addresses, routing may choose another source address: the *routed* one. Releases up to 0.5.0
always used it, so a firewall or an allow list may admit only that address. It therefore remains the fallback.
"""

import asyncio
import errno
import math
import os
import socket
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from contextlib import suppress
from contextvars import ContextVar
from functools import wraps
from typing import Any

from rostra.wire.errors import RostraError
from rostra.wire.reasons import Reason
from rostra.wire.values.address import pack_address

#: The head start of the first source address.
STAGGER_S = 0.05
#: After one source address was refused, the other gets this long, or less if the host is known to be near.
PATIENCE_S = 0.5
HOSTS_MAX = 4096
_ROUTED = ""
_IP_BIND_ADDRESS_NO_PORT = 24  # Linux then chooses the port in `connect`, and can use it for several destinations

_bind_address = ""
_patience_s: dict[str, float] = {}  # by the address of the other host
_prefers_routed = ContextVar("prefers_routed", default=False)


def set_source(bind_address: str) -> None:
    """Set the source address of this process's connections to other nodes. A wildcard leaves the choice to routing."""
    global _bind_address
    _bind_address = bind_address if any(pack_address(bind_address)) else ""


async def open_transport(protocol: asyncio.Protocol, host: str, port: int, **options: Any) -> asyncio.Transport:
    """Connect `protocol` to a node. `options` and errors are those of `loop.create_connection`."""
    loop = asyncio.get_running_loop()
    if not _bind_address:
        return (await loop.create_connection(lambda: protocol, host, port, **options))[0]
    connected = await connect(host, port)
    may_retry = _has_two_sources(connected)
    try:
        return (await loop.create_connection(lambda: protocol, sock=connected, **options))[0]
    except ConnectionError:  # a node ends the TLS handshake with an address that it does not allow
        if not may_retry:
            raise
    connected = await _from_routed_address(lambda: connect(host, port))
    return (await loop.create_connection(lambda: protocol, sock=connected, **options))[0]


def retried_from_routed_address[**P, T](greet: Callable[P, Awaitable[T]]) -> Callable[P, Coroutine[Any, Any, T]]:
    """Decorate a function that connects and sends a hello. It runs again if the server refuses the source address."""

    @wraps(greet)
    async def retried(*args: P.args, **kwargs: P.kwargs) -> T:
        try:
            return await greet(*args, **kwargs)
        except RostraError as e:
            if not _bind_address or e.reason is not Reason.ADDRESS_NOT_ALLOWED:
                raise
        return await _from_routed_address(lambda: greet(*args, **kwargs))

    return retried


async def connect(host: str, port: int, timeout_s: float = math.inf) -> socket.socket:
    """Return a connected socket. Raises OSError, or ValueError or OverflowError for an invalid address.

    `timeout_s` applies to each address of `host`. A connection that the kernel has made is returned even if this
    process was too busy to see it in time.
    """
    if pack_address(host):
        return await _race((host, port), timeout_s)
    *others, last = await asyncio.get_running_loop().getaddrinfo(host, port, type=socket.SOCK_STREAM)
    for info in others:
        with suppress(OSError):
            return await _race(info[4], timeout_s)
    return await _race(last[4], timeout_s)


async def _from_routed_address[T](attempt: Callable[[], Awaitable[T]]) -> T:
    previous = _prefers_routed.set(True)
    try:
        return await attempt()
    finally:
        _prefers_routed.reset(previous)


def _has_two_sources(connected: socket.socket) -> bool:
    try:
        return len(_sources(connected.getpeername())) > 1
    except OSError:  # the node has reset the connection already
        return True


async def _race(address: tuple[Any, ...], timeout_s: float) -> socket.socket:
    """Try each source address in turn, without ending the earlier attempts. Return the first connection.

    A refusal means that the node is down, or that a firewall rejects this source. If the node is down and a firewall
    drops the other source, that attempt never ends. So it gets only the time that a running node would need.
    """
    loop = asyncio.get_running_loop()
    host = address[0]
    untried = _sources(address)
    has_choice = len(untried) > 1
    attempts: dict[socket.socket, float] = {}  # with the time at which each began
    refusal: OSError | None = None
    local_error: OSError | None = None
    try:
        while untried or attempts:
            if untried:
                try:
                    attempts[_begin(untried.pop(0), address)] = loop.time()
                except OSError as e:
                    local_error = e
                    continue
            wait_s = _patience_s.get(host, PATIENCE_S) if refusal else timeout_s
            await _until_any_ends(list(attempts), STAGGER_S if untried else min(wait_s, timeout_s))
            before = len(attempts)
            for attempt in list(attempts):
                if code := attempt.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR):
                    refusal = OSError(code, os.strerror(code))
                    del attempts[attempt]
                    attempt.close()
                elif _is_connected(attempt):
                    took_s = loop.time() - attempts.pop(attempt)
                    if has_choice:
                        _set_patience(host, 2 * took_s + STAGGER_S)
                    return attempt
            if not untried and len(attempts) == before:
                if refusal:
                    _set_patience(host, 1.1 * wait_s)  # the round trip may have become longer
                raise refusal or TimeoutError
        raise refusal or local_error or TimeoutError
    finally:
        refusal = local_error = None  # the traceback refers to this frame: a reference cycle
        for attempt in attempts:
            attempt.close()


def _sources(address: tuple[Any, ...]) -> list[str]:
    """Return the source addresses for a destination, the preferred one first."""
    host = address[0]
    if not _bind_address or _family(host) != _family(_bind_address):
        return [_ROUTED]
    if _is_loopback(host) != _is_loopback(_bind_address):
        return [_ROUTED]
    with suppress(OSError), socket.socket(_family(host), socket.SOCK_DGRAM) as probe:
        probe.connect(address)  # sends nothing
        if pack_address(probe.getsockname()[0]) == pack_address(_bind_address):
            return [_ROUTED]
    return [_ROUTED, _bind_address] if _prefers_routed.get() else [_bind_address, _ROUTED]


def _family(host: str) -> socket.AddressFamily:
    return socket.AF_INET6 if ":" in host else socket.AF_INET


def _is_loopback(host: str) -> bool:
    return host.startswith("127.") or pack_address(host) == pack_address("::1")


def _begin(source: str, address: tuple[Any, ...]) -> socket.socket:
    """Return a socket that has begun to connect."""
    attempt = socket.socket(_family(address[0]), socket.SOCK_STREAM, socket.IPPROTO_TCP)
    try:
        attempt.setblocking(False)
        if source != _ROUTED:
            with suppress(OSError):
                attempt.setsockopt(socket.IPPROTO_IP, _IP_BIND_ADDRESS_NO_PORT, 1)
            attempt.bind((source, 0))
        if (code := attempt.connect_ex(address)) not in (0, errno.EINPROGRESS):
            raise OSError(code, os.strerror(code))
    except BaseException:
        attempt.close()
        raise
    return attempt


async def _until_any_ends(attempts: Sequence[socket.socket], timeout_s: float) -> None:
    loop = asyncio.get_running_loop()
    ended = asyncio.Event()
    for attempt in attempts:
        loop.add_writer(attempt.fileno(), ended.set)
    try:
        with suppress(TimeoutError):
            async with asyncio.timeout(None if timeout_s == math.inf else timeout_s):
                await ended.wait()
    finally:
        for attempt in attempts:
            loop.remove_writer(attempt.fileno())


def _is_connected(attempt: socket.socket) -> bool:
    try:
        attempt.getpeername()
    except OSError:
        return False
    return True


def _set_patience(host: str, patience_s: float) -> None:
    if len(_patience_s) >= HOSTS_MAX:
        _patience_s.clear()
    _patience_s[host] = min(patience_s, PATIENCE_S)
