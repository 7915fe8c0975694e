"""Supervise the processes of this host's proxies, and restart them with backoff when they exit.

The proxies are children of the agent, or of a separate systemd unit (`rostra connect proxies`). With the unit, an agent
restart closes no connection. The agent tells the unit what to run in `<data dir>/proxies.json`, which has mode 0600
because it contains tokens. Each proxy holds one end of a socket pair whose other end belongs to its parent, and exits
when that end is closed. A proxy that is no longer needed is stopped gracefully within a second.
"""

import asyncio
import json
import sys
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass, field
from functools import partial
from pathlib import Path
from typing import Any

from rostra.agent.proxies.envoy.supervision.process import Envoy
from rostra.agent.proxies.supervision.builtin import Builtin
from rostra.agent.proxies.supervision.companion_units import PROXIES_FILE, PROXIES_LOCK
from rostra.agent.proxies.supervision.unit_conditions import mirror_conditions
from rostra.runtime.concurrency.tasks import Tasks, wait_at_most
from rostra.runtime.observability import log as _log
from rostra.runtime.storage import damaged_files
from rostra.runtime.storage.data_directory import is_locked
from rostra.wire.errors import BadRequest

#: How often the agent checks that `proxies.json` is still intact.
REPAIR_EVERY_S = 10.0
LOCK = PROXIES_LOCK
FILE = PROXIES_FILE
#: The proxy ID of the shared process, which serves all proxies. No service has an empty ID.
SHARED = ""

log = _log.get("agent.proxies")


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
