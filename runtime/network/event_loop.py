"""Event loops that resolve names with `runtime/network/names.py`.

A stock loop sends lookups to a few shared threads, where one slow name delays all others and the loop's shutdown.
uvloop does so even for an IP address. On the loops of `run`, `getaddrinfo`, `sock_connect`, `create_connection` and the
libraries that call them are safe. `create_server` and `create_datagram_endpoint` must be given a socket.
tests/unit/test_lookups.py enforces these rules.
"""

import asyncio
import socket
from collections.abc import Callable, Coroutine
from contextlib import suppress
from functools import cache
from typing import Any

from rostra.runtime.network import names

AddressInfo = tuple[int, int, int, str, Any]


def run[T](main: Coroutine[object, object, T], *, use_uvloop: bool = False) -> T:
    """Run a coroutine on a new event loop, like `asyncio.run`."""
    with asyncio.Runner(loop_factory=_uvloop_class() if use_uvloop else _SelectorLoop) as runner:
        return runner.run(main)


async def resolve(host: str, family: int = 0, flags: int = 0) -> tuple[str, ...]:
    """Return the addresses of `host`. Raises LookupFailed. After a timeout, `names.failed_lookup` names the lookup."""
    if names.is_literal(host):
        return (host,)
    loop = asyncio.get_running_loop()
    answered: asyncio.Future[names.Answer] = loop.create_future()

    def deliver(answer: names.Answer) -> None:
        if not answered.done():
            answered.set_result(answer)

    def take(answer: names.Answer) -> None:
        with suppress(RuntimeError):  # the loop is closed
            loop.call_soon_threadsafe(deliver, answer)

    try:
        with names.resolver.looking_up(names.Query(host, family, flags), take):
            answer = await answered
    except asyncio.CancelledError as cancelled:
        cancelled.__cause__ = names.timed_out(host)
        raise
    return answer.result(host)


async def address_infos(
    host: str, port: int | None, *, family: int = 0, type: int = 0, proto: int = 0, flags: int = 0
) -> list[AddressInfo]:
    """Do the same as `resolve`, with the arguments and result of `socket.getaddrinfo`. The default type is TCP."""
    kind = type or socket.SOCK_STREAM
    # asyncio sets TCP_NODELAY only if the socket names its protocol.
    proto = proto or (socket.IPPROTO_TCP if kind == socket.SOCK_STREAM else 0)
    return [
        (socket.AF_INET6 if ":" in address else socket.AF_INET, kind, proto, "", _socket_address(address, port or 0))
        for address in await resolve(host, family, flags)
    ]


def _socket_address(address: str, port: int) -> tuple[object, ...]:
    if ":" not in address:
        return address, port
    # The zone also stays in the text, because uvloop's `sock_connect` keeps only the first two fields.
    zone = address.partition("%")[2] or "0"
    return address, port, 0, int(zone) if zone.isdecimal() else socket.if_nametoindex(zone)


class _SelectorLoop(asyncio.SelectorEventLoop):
    getaddrinfo: Any = staticmethod(address_infos)


@cache
def _uvloop_class() -> Callable[[], asyncio.AbstractEventLoop]:
    import uvloop

    class Loop(uvloop.Loop):
        getaddrinfo: Any = staticmethod(address_infos)

        async def create_connection(
            self, protocol_factory: Any, host: Any = None, port: Any = None, **options: Any
        ) -> Any:
            """Connect to a name here, because uvloop's method does not call `getaddrinfo`."""
            if host is None or names.is_literal(host):
                return await super().create_connection(protocol_factory, host, port, **options)
            from aiohappyeyeballs import start_connection

            if options.get("ssl") and options.get("server_hostname") is None:
                options["server_hostname"] = host
            local = options.pop("local_addr", None)
            connected = await start_connection(
                await address_infos(host, port, family=options.pop("family", 0)),
                local_addr_infos=await address_infos(*local) if local else None,
            )
            return await super().create_connection(protocol_factory, sock=connected, **options)

    return Loop
