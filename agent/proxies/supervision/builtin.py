"""Run the processes of one built-in proxy. `envoy/supervision/succession.py` decides when each starts, drains and ends.

A successor reports its progress with signals to the process that `-succeeds` names (`connect_proxy/hot_restart.py`).
That process is a relay, so that the supervisor learns the progress of a successor of any release, and alone decides
when the predecessor drains.
"""

import asyncio
import os
import signal
from collections.abc import Callable
from contextlib import AsyncExitStack, suppress
from typing import Self

from rostra.agent.proxies.envoy.supervision.succession import (
    HUNG_S,
    STOP_WITHIN_S,
    TRIAL_S,
    Generation,
    Succession,
    builtin_name,
)
from rostra.runtime.concurrency.tasks import TaskExited
from rostra.runtime.observability import log as _log
from rostra.runtime.process import syscalls
from rostra.runtime.process.lifeline import Child, LifelineClosed, child_process
from rostra.wire.transport.frames import frame, pack

#: The limit on the silence of a successor that has started. It is short, because new connections may wait for it.
SILENT_S = 10.0
#: Sends False when it is ready and for each SIGUSR1, and True for SIGUSR2.
_RELAY = f"""
import os, signal, sys
lifeline = int(sys.argv[-1])
signal.signal(signal.SIGUSR1, lambda *_: os.write(lifeline, {frame(pack(False))!r}))
signal.signal(signal.SIGUSR2, lambda *_: os.write(lifeline, {frame(pack(True))!r}))
signal.raise_signal(signal.SIGUSR1)
os.read(lifeline, 1)
"""

log = _log.get("agent.proxies")


class Builtin(Succession["_Process"]):
    """One built-in proxy and its hot restarts. `command(path)` returns its command line for a token file."""

    def __init__(self, proxy_id: str, command: Callable[[str], list[str]]) -> None:
        super().__init__(builtin_name(proxy_id), _Process)
        self.proxy_id = proxy_id
        self.command = command
        self.secret = b""
        self.token_files: set[int] = set()

    def set_secret(self, secret: str) -> None:
        """Replace the content of the token file, for running processes too."""
        if secret.encode() != self.secret:
            self.secret = secret.encode()
            for descriptor in self.token_files:
                os.ftruncate(descriptor, 0)
                os.pwrite(descriptor, self.secret, 0)


class _Process(Generation):
    def __init__(self, proxy: Builtin) -> None:
        super().__init__()
        self._proxy = proxy
        self._relay: Child | None = None
        self._relaying = AsyncExitStack()

    async def start(self, predecessor: Self | None) -> None:
        proxy = self._proxy
        # A memfd keeps the token out of directories, arguments and the environment: only parent and child can open it.
        token_file = syscalls.memfd_create("token")
        self.resources.callback(os.close, token_file)
        argv = proxy.command(f"/dev/fd/{token_file}")
        os.pwrite(token_file, proxy.secret, 0)
        proxy.token_files.add(token_file)
        self.resources.callback(proxy.token_files.remove, token_file)
        if predecessor:
            self.resources.push_async_exit(self._relaying)
            relay = child_process([argv[0], "-I", "-S", "-c", _RELAY], STOP_WITHIN_S)
            self._relay = await self._relaying.enter_async_context(relay)
            await self._is_listening(HUNG_S)
            argv += ["-succeeds", str(self._relay.pid)]
        self.child = await self.resources.enter_async_context(child_process(argv, STOP_WITHIN_S, (token_file,)))
        if "-mesh-gateway" in argv:
            log.info("mesh gateway started", proxy=proxy.proxy_id, pid=self.child.pid)
        else:
            log.info("sidecar proxy started", proxy=proxy.proxy_id or "all", pid=self.child.pid)

    async def take_over(self, predecessor: Self) -> None:
        within_s = HUNG_S
        while not await self._is_listening(within_s):
            predecessor.child.signal(signal.SIGUSR1)
            self.awaited = "it waits for its configuration from the agent, or for a port that is in use"
            within_s = SILENT_S
        self._relay = None
        await self._relaying.aclose()
        await asyncio.sleep(TRIAL_S)

    async def drain(self) -> None:
        self.child.signal(signal.SIGUSR2)
        with suppress(TimeoutError, TaskExited):
            while self._relay and not await self._is_listening(SILENT_S):
                pass  # it never took over, and must not hang with its ports open
            await self.child.wait()

    def resume(self) -> None:
        self.child.signal(signal.SIGUSR1)

    async def _is_listening(self, within_s: float) -> bool:
        """Wait for the next signal, and return whether it says that all listeners are open."""
        assert self._relay
        try:
            async with asyncio.timeout(within_s):
                return bool(await self._relay.receive())
        except LifelineClosed:
            raise TaskExited(f"exit status {await self._relay.wait()}") from None
