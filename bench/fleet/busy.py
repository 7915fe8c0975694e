"""Event loops and connections on the virtual clock of `tests/sim`, in which a server's work takes time.

An iteration of a server's loop lasts as long as its Python code took, plus the `Costs` of the kernel and TLS. Data that
arrives meanwhile waits, and data that the iteration sends leaves at its end. So each server has its own CPU core, and
queues form realistically. Agents take no time.
"""

import asyncio
from asyncio.events import _set_running_loop
from collections.abc import Callable
from time import thread_time
from typing import Any, NamedTuple

from rostra.runtime.tls.handshakes import AGENTS_GIVE_WAY_S, HANDSHAKES_AT_ONCE, yield_to_established
from rostra.wire.transport import scheduler
from tests.sim.world import Clock, Handle, Loop, World

ONE_WAY_S = 0.0001
#: Header, type and tag of a record of TLS 1.3.
RECORD_BYTES = 22


class Costs(NamedTuple):
    """The costs of the kernel and TLS in seconds, as `costs.py` measures them."""

    handshake_s: float = 0.0
    receive_s: float = 0.0
    send_s: float = 0.0
    byte_s: float = 0.0
    wake_s: float = 0.0


class FreeLoop(Loop):
    """The event loop of all agents, which takes no time. It keeps task contexts, which hold `light.SPEAKER`."""

    def __init__(self, world: World, name: str) -> None:
        super().__init__(world, name, Clock(0.0, 1.0), unhandled=self._tell)
        self.executor = lambda work, done: self.call_soon(_work, work, done)
        self.dial: Callable[..., Any]
        self.received_bytes = 0
        self.costs: Costs | None = None

    def call_soon(self, callback: Callable[..., Any], *args: Any, context: Any = None) -> Handle:
        handle = Handle(callback, args) if context is None else Handle(context.run, (callback, *args))
        self._ready.append(handle)
        return handle

    def create_task(self, coro: Any, *, name: str | None = None, context: Any = None) -> asyncio.Task[Any]:
        return asyncio.Task(coro, loop=self, name=name, context=context)

    async def create_connection(self, factory: Any, host: Any = None, port: Any = None, **how: Any) -> Any:
        return await self.dial(factory, host, "ssl" in how)

    def sends(self, to: Wire, data: bytes | None) -> None:
        self.world.post(self.world.now + ONE_WAY_S, to.loop, Handle(to.take, (data,)))

    def takes(self, data: bytes) -> None:
        self.received_bytes += len(data) + RECORD_BYTES

    def spend(self, seconds: float) -> None:
        pass

    def _tell(self, context: dict[str, Any]) -> None:
        if "never retrieved" not in context["message"]:
            self.world.violated(f"{self.name}: {context['message']}", repr(context.get("exception")))


class BusyLoop(FreeLoop):
    """A server's event loop. While `costs` is None, as during setup, it takes no time."""

    def __init__(self, world: World, name: str) -> None:
        super().__init__(world, name)
        del scheduler._of_loop[self]  # use Rostra's scheduler budgets instead of the simulator's
        self.used_s = 0.0
        self._is_busy = False
        self._began = self._more_s = 0.0
        self._leaving: list[tuple[Wire, bytes | None]] = []

    def fire(self, handle: Handle) -> None:
        if not self.is_dead:
            self._ready.append(handle)
            if not self._is_busy:
                self._turn(self.costs.wake_s if self.costs else 0.0)

    def perf(self) -> float:
        return self._now + (thread_time() - self._began + self._more_s if self.costs else 0.0)

    def sends(self, to: Wire, data: bytes | None) -> None:
        self._leaving.append((to, data))
        if self.costs:
            self._more_s += self.costs.send_s + len(data or b"") * self.costs.byte_s

    def takes(self, data: bytes) -> None:
        if self.costs:
            self._more_s += self.costs.receive_s + len(data) * self.costs.byte_s

    def spend(self, seconds: float) -> None:
        self._more_s += seconds

    def _turn(self, more_s: float) -> None:
        world = self.world
        ready = self._ready
        world.running = self
        self._now = world.now
        self._is_busy = True
        _set_running_loop(self)
        self._more_s = more_s
        self._began = thread_time()
        for _ in range(len(ready)):
            handle = ready.popleft()
            if handle.callback is not None:
                try:
                    handle.callback(*handle.args)
                except Exception as error:
                    self._tell({"message": f"exception in {handle.callback!r}", "exception": error})
        took_s = thread_time() - self._began + self._more_s if self.costs else 1e-6
        self.used_s += took_s
        world.after(took_s, self._end_turn)

    def _end_turn(self) -> None:
        for to, data in self._leaving:
            super().sends(to, data)
        self._leaving.clear()
        self._is_busy = False
        if self._ready and not self.is_dead:
            self._turn(0.0)


class Host:
    """A simulated host with a TLS `identity`. `accept(wire)` is called on `loop` for each incoming connection."""

    def __init__(self, address: str, loop: FreeLoop, identity: Any, accept: Callable[[Wire], None]) -> None:
        self.address = address
        self.loop = loop
        self.identity = identity
        self.accept = accept
        self.is_cut = False
        self.wires: dict[Wire, None] = {}
        self._places = asyncio.Semaphore(HANDSHAKES_AT_ONCE)

    async def dial(self, there: Host, factory: Callable[[], Any], is_tls: bool) -> tuple[Wire, Any]:
        if self.is_cut or there.is_cut:
            await self.loop.create_future()  # until the client gives up
        await asyncio.sleep(2 * ONE_WAY_S)
        if there.loop.is_dead:
            raise ConnectionRefusedError(f"nobody listens at {there.address}")
        near = Wire(self, there)
        far = Wire(there, self)
        opened = self.loop.create_future()
        near.far = far
        far.far = near

        def accepted() -> None:
            if costs := there.loop.costs:
                is_wanted = is_tls and not near.is_closing()
                there.loop.spend(costs.handshake_s if is_wanted else 4 * costs.receive_s)
            if is_tls and not far.is_closing():
                there.accept(far)
            there.loop.sends(near, b"")

        near.on_open = lambda: opened.done() or opened.set_result(None)
        self.loop.world.post(self.loop.world.now + ONE_WAY_S, there.loop, Handle(there._knocked, (accepted,)))
        try:
            await opened
        except BaseException:
            near.abort()
            raise
        if costs := self.loop.costs:
            self.loop.spend(costs.handshake_s)
        return near, near.carry(factory())

    def _knocked(self, accepted: Callable[[], None]) -> None:
        self.loop.create_task(self._let_in(accepted))

    async def _let_in(self, accepted: Callable[[], None]) -> None:
        """Simulate a paced TLS handshake: few at a time, after established connections, two loop iterations each."""
        async with self._places:
            await yield_to_established(AGENTS_GIVE_WAY_S)
            accepted()
            await asyncio.sleep(0)

    def die(self) -> None:
        """Simulate a killed process: its kernel closes all its connections."""
        for wire in list(self.wires):
            wire.abort()
        self.loop.kill()
        self.loop.world.after(0.0, self.loop._end_turn)


class Wire:
    """One end of a connection: asyncio's transport, its socket and its TLS object in one."""

    def __init__(self, here: Host, there: Host) -> None:
        self.here = here
        self.there = there
        self.loop = here.loop
        self.far: Wire
        self.on_open: Callable[[], Any]
        self._protocol: Any = None
        self._is_broken = False  # by a partition; both ends time out before TCP would recover
        here.wires[self] = None

    def carry(self, protocol: Any) -> Any:
        self._protocol = protocol
        protocol.connection_made(self)
        return protocol

    def write(self, data: bytes | None) -> None:
        self._is_broken |= self.here.is_cut or self.there.is_cut
        if self in self.here.wires and not self._is_broken:
            self.loop.sends(self.far, data)

    def take(self, data: bytes | None) -> None:
        """Receive data. Empty bytes mean that the connection opened, and None that it closed."""
        if self not in self.here.wires:
            return
        if data is None:
            self._end()
        elif not data:
            self.on_open()
        elif self._protocol is not None:
            self.loop.takes(data)
            self._protocol.data_received(data)

    def close(self) -> None:
        if self in self.here.wires:
            self.write(None)
            self._end()

    abort = close

    def _end(self) -> None:
        del self.here.wires[self]
        if self._protocol is not None:
            self.loop.call_soon(self._protocol.connection_lost, None)

    def is_closing(self) -> bool:
        return self not in self.here.wires

    def get_write_buffer_size(self) -> int:
        return 0

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        return self if name in ("ssl_object", "socket") else default

    def getsockopt(self, level: int, name: int, size: int) -> bytes:
        """Return a `tcp_info` in which every field is the round-trip time in microseconds."""
        return round(2e6 * ONE_WAY_S).to_bytes(4, "little") * (size // 4)

    def setsockopt(self, *_: Any) -> None:
        pass

    # `FrameConnection` keeps what comes while it waits for its turn.
    pause_reading = resume_reading = setsockopt


def _work(work: Callable[[], Any], done: Callable[[Any, Exception | None], None]) -> None:
    try:
        result = work()
    except Exception as error:
        done(None, error)
    else:
        done(result, None)
