"""Runs the agent that `main.py` has configured: lock the data directory, spawn the server process on a server, and
serve until a signal arrives.

`wiring/` builds the agent's parts. That package is imported only after the server process is spawned, so that the slow
imports overlap with the server's startup.
"""

import asyncio
import os
import resource
import signal
import sys
from collections.abc import Callable, Sequence
from functools import partial
from importlib.util import find_spec
from pathlib import Path
from typing import TYPE_CHECKING, Any

from rostra.agent.cluster.connection.server_process import ServerProcess
from rostra.agent.cluster.membership.node_settings import data_dir, log_outputs, server_settings
from rostra.agent.config import Config, ConfigErrors, load
from rostra.agent.config.tolerated import record_tolerated
from rostra.agent.process.file_upgrades import make_private, migrate
from rostra.agent.process.own_address import AddressWatch
from rostra.agent.proxies.supervision.companion_units import (
    HAND_BACK,
    has_agent_taken_over,
    note_server_unit,
    wait_for_units,
)
from rostra.agent.startup_checks import check_agent_data, check_bind, check_trust, lapse_message
from rostra.runtime.concurrency.tasks import (
    describe_os_error,
    exit_on_thread_crash,
    report_callback_errors,
)
from rostra.runtime.network import event_loop
from rostra.runtime.observability import log as logging
from rostra.runtime.observability import log_queue
from rostra.runtime.observability.escape import escape
from rostra.runtime.observability.log_outputs import open_outputs
from rostra.runtime.process import core_dumps, signals, stored_sockets, systemd, tuning
from rostra.runtime.process.reexec import reexec, resume
from rostra.runtime.tls.identity import has_certificate, is_of_newer_ca
from rostra.wire.errors import BadRequest, RostraError
from rostra.wire.transport.dialing import set_source

if TYPE_CHECKING:
    from rostra.runtime.storage.data_directory import DataDirectory

log = logging.get("agent")

#: Stops an agent that is about to be started again: `RestartKillSignal=` of its unit.
RESTART_SIGNAL = signal.SIGUSR2
STOP_SIGNALS = (signal.SIGINT, signal.SIGTERM, RESTART_SIGNAL)
FDS_NEEDED = 4096
FDS_LEAST = 64  # with fewer, the event loop cannot be created and the process aborts


def run_agent(config: Config, read: Callable[[Config | None], Config]) -> int:
    """Run the agent, and return its exit status. `read` loads the configuration again."""
    logging.configure(config.log_level, as_json=config.log_json)
    open_outputs(log_outputs(config))
    try:
        _check_python(is_server=config.server)
        check_bind(config)
        set_source(config.bind_addr)
        for warning in config.warnings:
            log.warn(warning)
        return _run(config, read)
    except RostraError as e:
        print(escape(f"rostra agent: {e.message}"), file=sys.stderr)
        return _status(e)
    except OSError as e:
        print(escape(f"rostra agent: cannot start: {describe_os_error(e)}"), file=sys.stderr)
        return 1


def _status(error: RostraError) -> int:
    """Return the exit status for `error`: 78 if the data directory is unusable, which a restart cannot fix, else 1."""
    from rostra.runtime.storage.data_directory import UnusableData

    return 78 if isinstance(error, UnusableData) else 1


def main_server(argv: Sequence[str]) -> int:
    """Run `rostra server`: only the server process, as its own systemd unit. This host's agent attaches to it."""
    log_queue.protect_streams()
    core_dumps.disable()
    try:
        config = load(["-server", *argv])
    except ConfigErrors as e:
        for problem in e.problems:
            print(escape(f"rostra server: {problem}"), file=sys.stderr)
        return 1

    def ready(message: dict[str, Any]) -> None:
        if "error" in message:
            remedy = f": {HAND_BACK}" if data_dir(config) and has_agent_taken_over(config.data_dir) else ""
            print(escape(f"rostra server: {message['error'][1]}{remedy}"), file=sys.stderr)
        else:
            if data_dir(config):
                note_server_unit(config.data_dir)
            systemd.ready(f"{config.node_name}, server process")

    try:
        _check_python(is_server=True)
        from rostra.server.run import run
        from rostra.server.settings import ServerSettings

        _make_private(config)
        check_trust(config)
        set_source(config.bind_addr)
        if not _join(config):
            return 0
        resume()
        watch = AddressWatch(config, partial(load, ["-server", *argv]))
        return run(ServerSettings.from_map(server_settings(config)), ready, None, watch.run)
    except RostraError as e:
        print(escape(f"rostra server: {e.message}"), file=sys.stderr)
        return _status(e)
    except OSError as e:
        print(escape(f"rostra server: cannot start: {describe_os_error(e)}"), file=sys.stderr)
        return 1


def _check_python(*, is_server: bool) -> None:
    if is_server and find_spec("_sqlite3") is None:
        raise BadRequest(
            f"{sys.executable} was built without SQLite, in which a server keeps the health history:"
            " install Rostra with a Python from your distribution, conda or uv"
        )


def _run(config: Config, read: Callable[[Config | None], Config]) -> int:
    previous = resume()
    lock = _lock(config)
    pid_file = Path(config.pid_file) if config.pid_file else None
    if pid_file is not None:
        try:
            pid_file.write_text(f"{os.getpid()}\n")
        except OSError as e:
            raise BadRequest(f"cannot write the pid file {pid_file}: {e.strerror}; change it with -pid-file") from None
        if lock is not None:
            make_private(lock.path, pid_file)
    _raise_fd_limit()
    if not _join(config):
        if pid_file is not None:
            pid_file.unlink(missing_ok=True)
        return 0
    exit_on_thread_crash()
    tuning.shorten_thread_switch_interval()
    server_socket = previous.get("server_socket", "")
    if data_dir(config):
        server_socket = wait_for_units(config.data_dir, is_server=config.server and not server_socket) or server_socket
    server_process: ServerProcess | None = None
    if config.server or config.dev:
        server_process = ServerProcess(server_settings(config))
        server_process.begin(server_socket)  # it starts while the agent imports its modules
    try:
        return event_loop.run(_serve(config, server_process, read, previous.get("tokens")), use_uvloop=True)
    except RostraError as e:
        print(escape(f"rostra agent: {e.message}"), file=sys.stderr)
        return (server_process.exit_status if server_process is not None else 0) or _status(e)
    finally:
        if pid_file is not None:
            pid_file.unlink(missing_ok=True)
        if lock is not None:
            lock.release()


def _lock(config: Config) -> DataDirectory | None:
    if not data_dir(config):
        return None
    from rostra.runtime.storage.data_directory import DataDirectory, set_aside_unusable

    lock = DataDirectory.lock(config.data_dir, "agent.lock")
    _make_private(config)
    check_agent_data(config)
    set_aside_unusable(lock.path, of_server=False)
    migrate(lock.path)
    record_tolerated(config.data_dir, config.tolerated)  # last, because it marks the migrations as done
    return lock


def _make_private(config: Config) -> None:
    from rostra.runtime.storage.data_directory import remove_group_access

    if data_dir(config) and remove_group_access(Path(config.data_dir)):
        log.warn("the node's key and data were open to its group; made them private", directory=config.data_dir)


def _join(config: Config) -> bool:
    """Join with the join token, if the certificate is missing, lapsed or from a previous CA. Raises RostraError.

    Return False if a signal stopped the process meanwhile.
    """
    token = config.join_token.reveal()
    directory = data_dir(config)
    if not directory:
        return True
    from rostra.agent.cluster.membership.configured_join_token import remember, replaces_cluster_ca

    if not token:
        remember(config)
        return True
    from rostra.agent.cluster.membership.first_join import join_unless_stopped
    from rostra.runtime.storage.files import exclusive
    from rostra.runtime.tls.join_token import parse_join_token

    parsed = parse_join_token(token)
    Path(directory).mkdir(mode=0o700, parents=True, exist_ok=True)
    with exclusive(Path(directory)):  # a server has two units; the second finds the join done
        if lapse := lapse_message(config):
            log.warn("joining again with the configured join token", if_refused=lapse)
        is_member = not lapse and has_certificate(directory)
        if not is_member or replaces_cluster_ca(directory, token):
            try:
                if not event_loop.run(join_unless_stopped(config, parsed, STOP_SIGNALS)):
                    return False
            except RostraError as e:
                if not is_member or is_of_newer_ca(directory, parsed.ca_pem):
                    raise
                log.warn("cannot join with the new join token; keeping the node's certificate", reason=e.message)
                return True
        remember(config)
        return True


def _raise_fd_limit() -> None:
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if soft < hard:
        resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
        soft = hard
    if soft < FDS_LEAST:
        raise BadRequest(
            f"{soft} file descriptors are too few to start; the minimum is {FDS_LEAST}:"
            " ulimit -n, or LimitNOFILE= in the unit"
        )
    if soft < FDS_NEEDED:
        log.warn(
            "low file descriptor limit: watches and proxies will be refused when it is reached",
            limit=soft,
            wanted=FDS_NEEDED,
            change="ulimit -n, or LimitNOFILE= in the unit",
        )


async def _serve(
    config: Config,
    server_process: ServerProcess | None,
    read: Callable[[Config | None], Config],
    given_tokens: dict[str, str] | None,
) -> int:
    watch = AddressWatch(config, partial(read, None))
    stop = asyncio.Event()
    hang_up = asyncio.Event()
    loop = asyncio.get_running_loop()
    report_callback_errors()
    stopped_by: set[int] = set()

    def stop_by(number: int) -> None:
        stopped_by.add(number)
        stop.set()

    for number in STOP_SIGNALS:
        loop.add_signal_handler(number, stop_by, number)
    signals.on(signal.SIGHUP, hang_up.set, loop)
    from rostra.agent.wiring.running import RunningAgent

    tuning.end_imports()
    running = RunningAgent(config, server_process, stop.set, read=read, hang_up=hang_up, given_tokens=given_tokens)
    signals.on(signal.SIGUSR1, running.metrics_requested.set, loop)
    starting = asyncio.ensure_future(running.start())
    stopping = asyncio.ensure_future(stop.wait())
    try:
        # A signal must also interrupt a startup that is still waiting.
        await asyncio.wait((starting, stopping), return_when=asyncio.FIRST_COMPLETED)
        if starting.done() and not stop.is_set():
            starting.result()
            stored_sockets.finish()
            systemd.ready(f"{config.node_name}, {'server' if config.server or config.dev else 'client'}")
            running.watch_address(watch)
            await stopping
        log.info("stopping")
        systemd.stopping()
        if stopped_by == {RESTART_SIGNAL}:
            await running.departure.announce_restart()
        elif running.departure.leaves_at(stopped_by):
            await running.departure.leave_at_the_end()
        elif watch.has_moved and not stopped_by:
            await running.departure.announce_move()
    finally:
        starting.cancel()
        stopping.cancel()
        await running.stop()
    if watch.has_moved and not stopped_by:
        server_socket = server_process.socket_path if server_process and server_process.attached else ""
        reexec({"tokens": running.parts.tokens.given, "server_socket": server_socket})
    return running.lifetime.status
