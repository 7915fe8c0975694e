"""Supervise the processes of this host's proxies, and restart them with backoff when they exit.

The proxies are children of the agent, or of a separate systemd unit (`rostra connect proxies`). With the unit, an agent
restart closes no connection. The agent tells the unit what to run in `<data dir>/proxies.json`, which has mode 0600
because it contains tokens. Each proxy holds one end of a socket pair whose other end belongs to its parent, and exits
when that end is closed. A proxy that is no longer needed is stopped gracefully within a second.
"""

import asyncio
import json
import signal
import socket
import sys
from collections.abc import Callable, Sequence
from contextlib import closing, suppress
from dataclasses import asdict, dataclass, field
from functools import partial
from pathlib import Path
from typing import Any

from rostra.agent.companion_units import PROXIES_FILE, PROXIES_LOCK
from rostra.agent.config import Config, ConfigErrors, load
from rostra.agent.envoy.admin import short_path
from rostra.agent.envoy.supervision.process import Envoy
from rostra.agent.envoy.supervision.succession import UNIT_PREFIX
from rostra.agent.proxies.builtin import Builtin
from rostra.runtime.clocks.ticks import next_tick
from rostra.runtime.concurrency.tasks import Tasks, describe_os_error, wait_at_most
from rostra.runtime.network import event_loop
from rostra.runtime.observability import conditions, log_queue
from rostra.runtime.observability import log as _log
from rostra.runtime.observability.escape import escape
from rostra.runtime.process import core_dumps, signals, systemd
from rostra.runtime.storage import damaged_files
from rostra.runtime.storage.data_directory import DataDirectory, is_locked
from rostra.wire.errors import BadRequest, RostraError

LOOK_EVERY_S = 0.25
#: How often the agent checks that `proxies.json` is still intact.
REPAIR_EVERY_S = 10.0
LOCK = PROXIES_LOCK
FILE = PROXIES_FILE
#: The proxy ID of the shared process, which serves all proxies. No service has an empty ID.
SHARED = ""

log = _log.get("agent.proxies")
SOCKET = "proxies.sock"
POLL_S = 1.0
RESPONSE_S = 10.0
RESPONSE_BYTES_MAX = 8 << 20
_SILENT = ("supervisor", "it does not respond", "Restart rostra-proxies.service.", False)


@dataclass(frozen=True, slots=True)
class Wanted:
    """The processes that should run. `http_addr` is the agent's URL for proxies, e.g. `http://127.0.0.1:8500`."""

    http_addr: str = ""
    log_level: str = ""
    tokens: dict[str, str] = field(default_factory=dict, repr=False)  # by proxy id
    is_shared: bool = False
    envoys: dict[str, dict[str, Any]] = field(default_factory=dict)  # by name, see envoy/supervision/process.py
    #: The tokens of mesh gateways, by proxy ID. Each has its own process, because untrusted clients can overload it.
    gateways: dict[str, str] = field(default_factory=dict, repr=False)
    #: By proxy ID: which processes have its listeners and connections. Only the next agent process reads this.
    handovers: dict[str, dict[str, Any]] = field(default_factory=dict)

    def by_process(self) -> dict[str, str]:
        """Return the content of each process's token file, by proxy ID."""
        return ({SHARED: json.dumps(self.tokens)} if self.is_shared and self.tokens else self.tokens) | self.gateways


class ProxyProcesses:
    """The supervisor of proxy processes that are children of this process. The constructor does no I/O."""

    def __init__(
        self,
        command: Sequence[str] = (sys.executable, "-P", "-m", "rostra.connect_proxy"),
        *,
        first_delay_s: float = 0.1,
        most_delay_s: float = 30.0,
    ) -> None:
        self.command = command
        self._first_delay_s = first_delay_s
        self._most_delay_s = most_delay_s
        self._wanted = Wanted()
        self._builtin: dict[str, Builtin] = {}
        self._envoys: dict[str, Envoy] = {}
        self._supervised: dict[Builtin | Envoy, asyncio.Task[None]] = {}
        self._ending: set[asyncio.Task[None]] = set()
        self._tasks = Tasks("agent.proxies")

    def follow(self, wanted: Wanted) -> None:
        """Start and stop processes to match `wanted`.

        A new agent address or log level applies only to processes that start later. A new token is written to the token
        file of the running process, which rereads that file when the agent refuses its old token.
        """
        secrets = wanted.by_process()
        kept = secrets.keys() - (wanted.gateways.keys() ^ self._wanted.gateways.keys())  # and of the same kind
        self._wanted = wanted
        for proxy_id in self._builtin.keys() - kept:
            self._end(self._builtin.pop(proxy_id))
        for proxy_id, secret in secrets.items():
            if proxy_id not in self._builtin:
                self._builtin[proxy_id] = Builtin(proxy_id, partial(self._command_of, proxy_id))
                self._begin(self._builtin[proxy_id])
            self._builtin[proxy_id].set_secret(secret)
        self._follow_envoys(wanted.envoys)

    def renew(self) -> None:
        """Hot restart every proxy: a new process takes over the ports, and the old process finishes its connections."""
        for proxy in self._supervised:
            proxy.reload()

    async def stop(self) -> None:
        """Stop all processes and wait until they have exited."""
        self.follow(Wanted())
        await asyncio.gather(*self._ending, return_exceptions=True)
        await self._tasks.stop()

    def _follow_envoys(self, wanted: dict[str, dict[str, Any]]) -> None:
        for name in self._envoys.keys() - wanted.keys():
            self._end(self._envoys.pop(name))
        for name, how in wanted.items():
            if name not in self._envoys:
                self._envoys[name] = Envoy(name, how, lambda: self.command[0])
                self._begin(self._envoys[name])
            elif how != self._envoys[name].wanted:
                self._envoys[name].wanted = how
                self._envoys[name].reload()

    def _begin(self, proxy: Builtin | Envoy) -> None:
        pauses = {"first_s": self._first_delay_s, "most_s": self._most_delay_s}
        self._supervised[proxy] = self._tasks.supervise(proxy.name, proxy.serve, **pauses)

    def _end(self, proxy: Builtin | Envoy) -> None:
        async def close() -> None:
            await asyncio.wait([serving])
            await proxy.close()

        serving = self._supervised.pop(proxy)
        serving.cancel()
        ending = self._tasks.start(f"stop {proxy.name}", close())
        self._ending.add(ending)
        ending.add_done_callback(self._ending.remove)

    def _command_of(self, proxy_id: str, token_file: str) -> list[str]:
        which = ["-shared"] if proxy_id == SHARED else ["-proxy-id", proxy_id, "-token-file"]
        argv = [*self.command, *which, token_file, "-http-addr", self._wanted.http_addr]
        if proxy_id in self._wanted.gateways:
            argv.append("-mesh-gateway")
        if self._wanted.log_level:
            argv += ["-log-level", self._wanted.log_level]
        return argv


# -- a unit of their own ---------------------------------------------------------------------------------------------


class ProxiesUnit:
    """The agent's handle on the systemd unit that runs the proxies.

    It has the `follow` and `stop` methods of `ProxyProcesses`, but only writes `proxies.json`, which the unit reads.
    """

    def __init__(self, directory: Path) -> None:
        self._file = directory / FILE
        self._wanted = Wanted()
        self._is_other = asyncio.Event()
        self._tasks = Tasks("agent.proxies")
        self._tasks.supervise("tell the unit of the proxies", self._write)
        self._tasks.supervise("conditions of the proxies unit", partial(mirror_conditions, directory))

    def follow(self, wanted: Wanted) -> None:
        if wanted != self._wanted:
            self._wanted = wanted
            self._is_other.set()

    async def stop(self) -> None:
        """Stop updating the file. The proxies keep running while the agent is down."""
        await self._tasks.stop()

    async def _write(self) -> None:
        await self._is_other.wait()
        try:
            while True:
                self._is_other.clear()
                data = json.dumps(asdict(self._wanted)).encode()
                await asyncio.to_thread(damaged_files.write_expendable, self._file, data, read_wanted)
                await wait_at_most(REPAIR_EVERY_S, self._is_other.wait())
        finally:
            self._is_other.set()  # a restarted task writes at once


def find_processes(data_dir: str) -> ProxyProcesses | ProxiesUnit:
    """Return a `ProxiesUnit` if the proxies' systemd unit runs on `data_dir`, and a `ProxyProcesses` otherwise.

    Call this on the event loop. Raises OSError.
    """
    if not data_dir:
        return ProxyProcesses()
    directory = Path(data_dir)
    if is_locked(directory, LOCK):
        log.info("proxies are run by rostra connect proxies", directory=data_dir)
        return ProxiesUnit(directory)
    (directory / FILE).unlink(missing_ok=True)  # a unit that starts later must not run the same proxies
    return ProxyProcesses()


def left_running(data_dir: str) -> Wanted:
    """Return the processes that the proxies' systemd unit has kept running while the agent was down."""
    with suppress(OSError):
        if data_dir and is_locked(Path(data_dir), LOCK):
            return damaged_files.read_expendable(Path(data_dir) / FILE, read_wanted) or Wanted()
    return Wanted()


def main(argv: Sequence[str]) -> int:
    """Run `rostra connect proxies` with the agent's flags. Return 0 after SIGINT or SIGTERM, 1 if it cannot start."""
    log_queue.protect_streams()
    core_dumps.disable()
    try:
        config = load(argv)
        _log.configure(config.log_level, as_json=config.log_json)
        if not config.data_dir:
            raise BadRequest("it needs the agent's -data-dir: there the agent says which proxies there are")
        with DataDirectory.lock(config.data_dir, LOCK):
            event_loop.run(_serve(config))
        return 0
    except (ConfigErrors, RostraError, OSError) as e:
        if isinstance(e, ConfigErrors):
            problems: list[object] = list(e.problems)
        elif isinstance(e, RostraError):
            problems = [e.message]
        else:
            problems = [describe_os_error(e)]
        for problem in problems:
            print(escape(f"rostra connect proxies: {problem}"), file=sys.stderr)
        return 1


async def _serve(config: Config) -> None:
    stop = asyncio.Event()
    loop = asyncio.get_running_loop()
    processes = ProxyProcesses(_command())
    for number in (signal.SIGINT, signal.SIGTERM):
        loop.add_signal_handler(number, stop.set)

    def renew() -> None:
        systemd.reloading()
        processes.command = _command()
        processes.renew()
        systemd.ready()

    signals.on(signal.SIGHUP, renew, loop)
    async with Tasks("agent.proxies") as tasks:
        tasks.supervise("follow the agent", partial(_follow, Path(config.data_dir) / FILE, processes.follow))
        tasks.supervise("publish conditions", partial(publish_conditions, Path(config.data_dir)))
        tasks.supervise("tell systemd", systemd.run_watchdog)
        systemd.ready(f"proxies of {config.node_name}")
        await stop.wait()
        systemd.stopping()
    await processes.stop()


def _command() -> tuple[str, ...]:
    """Return the command that starts a proxy of the Rostra version that is installed now.

    The systemd unit starts this program through a symlink, which an upgrade points at the new version. The interpreter
    is found through that symlink, because `sys.executable` still belongs to the old version.
    """
    beside = Path(sys.argv[0]).resolve().with_name("python")
    is_installed = (beside.parent.parent / "pyvenv.cfg").exists()
    return str(beside) if is_installed else sys.executable, "-P", "-m", "rostra.connect_proxy"


async def _follow(file: Path, use: Callable[[Wanted], None]) -> None:
    """Poll `file`, and pass its parsed content to `use` after each change.

    Polling with `stat` is cheaper than keeping a connection to the agent.
    """
    seen: tuple[int, int] | None = None
    while True:
        with suppress(FileNotFoundError):
            status = file.stat()
            if (now := (status.st_mtime_ns, status.st_ino)) != seen:
                if (wanted := damaged_files.read_expendable(file, read_wanted)) is not None:
                    use(wanted)
                seen = now
        await asyncio.sleep(LOOK_EVERY_S)


def read_wanted(data: bytes) -> Wanted:
    """Parse `proxies.json`, ignoring fields that a newer agent may add. Raises BadRequest."""
    try:
        found: dict[str, Any] = json.loads(data)
        tokens = {str(proxy_id): str(token) for proxy_id, token in found["tokens"].items()}
        is_shared = found.get("is_shared") is True
        envoys = dict(found.get("envoys", {}))
        gateways = {str(proxy_id): str(token) for proxy_id, token in found.get("gateways", {}).items()}
        handovers = dict(found.get("handovers", {}))
        return Wanted(str(found["http_addr"]), str(found["log_level"]), tokens, is_shared, envoys, gateways, handovers)
    except (ValueError, KeyError, TypeError, AttributeError) as e:
        raise BadRequest(
            f"{FILE} in the data directory is damaged ({e!r}): restart the agent, which rewrites it"
        ) from None


# Show the conditions of `rostra connect proxies` among those of the agent.
#
# The unit sends them as JSON to each client of a socket in the data directory. Unlike a file, that works on a full
# disk.


async def publish_conditions(directory: Path) -> None:
    """Serve this process's conditions until cancelled. Raises OSError."""

    def respond(_reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer):
            writer.write(json.dumps(conditions.current()).encode() + b"\n")

    path = directory / SOCKET
    path.unlink(missing_ok=True)
    with socket.socket(socket.AF_UNIX) as listener:
        with short_path(path) as short:
            listener.bind(short)
        path.chmod(0o600)
        with closing(await asyncio.start_server(respond, sock=listener)):
            await asyncio.Event().wait()


async def mirror_conditions(directory: Path) -> None:
    """Copy the unit's conditions to this process until cancelled."""
    shown = set[str]()
    while True:
        rows = await _fetch(directory)
        for part, problem, remedy, is_critical in rows:
            conditions.record(UNIT_PREFIX + part, problem, remedy, is_critical=is_critical, for_s=2 * RESPONSE_S)
        current = {row[0] for row in rows}
        for part in shown - current:
            conditions.clear(UNIT_PREFIX + part)
        shown = current
        await next_tick(POLL_S)


async def _fetch(directory: Path) -> list[tuple[str, str, str, bool]]:
    try:
        async with asyncio.timeout(RESPONSE_S):
            with short_path(directory / SOCKET) as short:
                reader, writer = await asyncio.open_unix_connection(short, limit=RESPONSE_BYTES_MAX)
            with closing(writer):
                return [tuple(row[:4]) for row in json.loads(await reader.readline())]
    except TimeoutError:
        return [_SILENT]
    except OSError, ValueError:  # the unit is restarting
        return []
