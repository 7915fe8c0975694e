"""The server process: its signals, its lifeline to the agent, and its exit status. `wiring/` builds the server.

Exit statuses:

- 70: a fail-stop after an error of the disk, the Raft log or the state machine. Restart the server.
- 78: the data directory is damaged, was written by a newer version, or belongs to another node. Do not restart.
- 1: the server cannot start, for example because a port is in use.
"""

import asyncio
import contextlib
import os
import resource
import signal
import sys
from collections.abc import Callable, Coroutine
from functools import partial
from typing import NoReturn

from rostra.runtime.concurrency.tasks import (
    Tasks,
    describe_os_error,
    exit_on_thread_crash,
    report_callback_errors,
)
from rostra.runtime.network import event_loop
from rostra.runtime.observability import log as logging
from rostra.runtime.observability import log_queue
from rostra.runtime.observability.log_outputs import LogOutputs, open_outputs
from rostra.runtime.process import core_dumps, signals, systemd, tuning
from rostra.runtime.process.reexec import reexec
from rostra.runtime.storage.data_directory import UnusableData
from rostra.server.settings import ServerSettings
from rostra.server.state.engine.watch_keys import hide_watch_keys
from rostra.server.wiring.lifetime import EXIT_CANNOT, EXIT_DAMAGED
from rostra.server.wiring.server import Server
from rostra.wire.errors import RostraError
from rostra.wire.transport.dialing import set_source


async def serve(
    settings: ServerSettings, ready: Callable[[dict[str, object]], None], stop: asyncio.Event, *, is_child: bool
) -> None:
    server = Server(settings, owns_process=True)
    try:
        ready({"ready": await server.start()})
        await stop.wait()
        systemd.stopping()
        if not is_child:  # a child stops with its agent, which does not wait that long
            await server.prepare_restart()
    finally:
        with contextlib.suppress(AttributeError):
            await server.stop()


def run(
    settings: ServerSettings,
    ready: Callable[[dict[str, object]], None],
    watch: Callable[[Callable[[], object]], object] | None,
    watch_address: Callable[[Callable[[], None]], Coroutine[object, object, None]] | None = None,
) -> int:
    """Run a server until it is told to stop, and return the exit status.

    SIGTERM always stops the server. If the server is the agent's child process, `watch` registers a callback that stops
    the server when the agent is gone. If `watch` is None, SIGINT also stops the server. `ready` is called with the
    readiness message or the startup error. `watch_address(restart)` runs beside the server, and may restart it
    in place.
    """
    log_queue.protect_streams()
    logging.configure(settings.log_level, as_json=settings.log_json)
    open_outputs(LogOutputs(**settings.log_outputs or {}))
    exit_on_thread_crash()
    tuning.end_imports()
    tuning.shorten_thread_switch_interval()
    core_dumps.disable()
    hide_watch_keys(os.urandom(16))
    set_source(settings.bind)
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if soft < hard:
        resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))

    async def main() -> None:
        stop = asyncio.Event()
        loop = asyncio.get_running_loop()
        report_callback_errors()
        is_signalled = False

        def stop_by_signal() -> None:
            nonlocal is_signalled
            is_signalled = True
            stop.set()

        loop.add_signal_handler(signal.SIGTERM, stop_by_signal)
        signals.survive(signal.SIGHUP)  # the host's agent reloads the configuration and passes it on
        if watch is None:
            loop.add_signal_handler(signal.SIGINT, stop_by_signal)
        else:
            watch(lambda: loop.call_soon_threadsafe(stop.set))
        async with Tasks("server") as tasks:
            if watch_address is not None:
                tasks.supervise("watch this host's address", partial(watch_address, stop.set))
            await serve(settings, ready, stop, is_child=watch is not None)
        if watch_address is not None and not is_signalled:
            reexec({})

    try:
        event_loop.run(main(), use_uvloop=True)
    except RostraError as e:
        ready({"error": e.to_wire()})
        return EXIT_DAMAGED if isinstance(e, UnusableData) else EXIT_CANNOT
    except OSError as e:
        ready({"error": ["conflict", f"the server process cannot start: {describe_os_error(e)}"]})
        return EXIT_CANNOT
    return 0


def main_child() -> NoReturn:
    """Run as the agent's child process. The settings arrive, and readiness is reported, on the lifeline socket to the
    agent.
    """
    from rostra.runtime.process.lifeline import FLAG, Lifeline, LifelineClosed

    lifeline = Lifeline(int(sys.argv[sys.argv.index(FLAG) + 1]))
    try:
        settings = ServerSettings.from_map(lifeline.receive())
    except LifelineClosed:  # the agent was stopped while both were starting
        sys.exit(0)
    sys.exit(run(settings, lifeline.send, lambda on_end: lifeline.watch(on_end, grace_s=1.0)))
