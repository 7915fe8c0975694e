"""What the benchmarks add to the process harness of `tests/support`: a cluster, measurements, and the report.

A `Fleet` starts real agents, each on its own address (127.0.2.x by default). It records their PIDs and their
children's, and always ends exactly those. `Verdicts` compares results with their targets and gives the exit status.
"""

import argparse
import base64
import ctypes
import http.client
import json
import os
import shutil
import signal
import socket
import statistics
import sys
import tempfile
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from types import TracebackType
from typing import Any, Self

from tests.support.isolation import inside
from tests.support.network import Network
from tests.support.nodes import AgentNode, agent_flags, connect
from tests.support.processes import adopt_orphans, is_alive, send, start, terminate

ROSTRA = Path(os.environ.get("ROSTRA_BIN") or Path(sys.executable).with_name("rostra"))
HTTP = 8500
DNS = 8600

#: Allow bytecode caching, as in an installation; otherwise the benchmark would measure the compiler.
ENVIRONMENT = {name: value for name, value in os.environ.items() if name != "PYTHONDONTWRITEBYTECODE"}

_libc = ctypes.CDLL(None, use_errno=True)


class Failure(Exception):
    """The benchmark could not run."""


class OutOfTime(Failure):
    """The benchmark exceeded its time limit."""


# -- one agent ----------------------------------------------------------------------------------------------------


@dataclass(eq=False)
class Node(AgentNode):
    """An agent of a `Fleet`. It runs `program`, which may be another build of Rostra, or Consul."""

    name: str
    address: str
    is_server: bool
    directory: Path
    arguments: list[str]
    namespace: str = ""
    environment: dict[str, str] = field(default_factory=dict)
    program: Path = ROSTRA
    token: str = ""
    pids: set[int] = field(default_factory=set)

    @property
    def data_dir(self) -> Path:
        return self.directory / self.name

    @property
    def log(self) -> Path:
        return self.directory / f"{self.name}.log"

    def start(self) -> None:
        command = [*inside(self.namespace), self.program, "agent", *self.arguments]
        self.process = start(command, self.log, ENVIRONMENT | self.environment)
        self.pids.add(self.process.pid)

    def tree(self) -> list[int]:
        """Return the PIDs of the agent and its descendants, and record them for cleanup."""
        found = super().tree()
        self.pids.update(found)
        return found

    def socket(self, timeout_s: float = 10.0) -> socket.socket:
        """Connect to the agent's HTTP port from its namespace."""
        return connect(self.address, HTTP, timeout_s=timeout_s, namespace=self.namespace)

    def ask(
        self, method: str, path: str, body: Any = None, *, timeout_s: float = 10.0
    ) -> tuple[int, bytes, dict[str, str]]:
        """Send a request on a new connection. Return (status, body, headers). Raises OSError or HTTPException."""
        answer = self.request(method, path, body, timeout_s=timeout_s)
        return answer.status, answer.body, dict(answer.headers.items())

    def get(self, path: str, *, timeout_s: float = 10.0) -> Any:
        status, body, _ = self.ask("GET", path, timeout_s=timeout_s)
        if status != 200:
            raise Failure(f"GET {path} at {self.name}: {status} {body.decode(errors='replace')[:200]}")
        return json.loads(body)

    def put(self, path: str, body: Any = b"", *, timeout_s: float = 15.0) -> bytes:
        status, answer, _ = self.ask("PUT", path, body, timeout_s=timeout_s)
        if status != 200:
            raise Failure(f"PUT {path} at {self.name}: {status} {answer.decode(errors='replace')[:200]}")
        return answer

    def samples(self) -> dict[tuple[str, str], float]:
        """Return the agent's Prometheus samples by (name, label text)."""
        _, body, _ = self.ask("GET", "/v1/agent/metrics?format=prometheus")
        found: dict[tuple[str, str], float] = {}
        for line in body.decode().splitlines():
            if line and not line.startswith("#"):
                series, _, value = line.rpartition(" ")
                name, _, labels = series.partition("{")
                found[name, labels.rstrip("}")] = float(value)
        return found


# -- several ------------------------------------------------------------------------------------------------------


class Fleet:
    """A context manager that runs servers s1, s2, … and client agents c1, c2, …."""

    def __init__(
        self,
        *,
        servers: int = 3,
        clients: int = 1,
        prefix: str = "127.0.2.",
        first: int = 1,
        extra: dict[str, Any] | None = None,
        network: Network | None = None,
        environments: Callable[[str], dict[str, str]] = lambda name: {},
        keep: bool = False,
        log_level: str = "info",
        program: Path = ROSTRA,
        token: str = "",
    ) -> None:
        adopt_orphans(True)
        self.directory = Path(tempfile.mkdtemp(prefix="rostra-bench-"))
        self._keep = keep
        names = [f"s{i + 1}" for i in range(servers)] + [f"c{i + 1}" for i in range(clients)]
        addresses = network.addresses if network else {name: f"{prefix}{first + i}" for i, name in enumerate(names)}
        joins = [addresses[name] for name in names[:servers]]
        config = self.directory / "agents.json"
        config.touch(0o600)
        config.write_text(
            json.dumps(
                {
                    "encrypt": base64.b64encode(os.urandom(32)).decode(),
                    "limits": {"http_max_conns_per_client": 10000},
                    "connect": {"enabled": True},
                    "leave_on_terminate": False,
                    **(extra or {}),
                }
            )
        )
        self.nodes: dict[str, Node] = {}
        for name in names:
            address = addresses[name]
            arguments = agent_flags(name, address, self.directory / name, joins)
            arguments += [f"-config-file={config}", f"-log-level={log_level}"]
            is_server = name.startswith("s")
            if is_server:
                arguments += ["-server", f"-bootstrap-expect={servers}"]
            self.nodes[name] = Node(
                name,
                address,
                is_server,
                self.directory,
                arguments,
                name if network else "",
                environments(name),
                program,
                token,
            )

    def __getitem__(self, name: str) -> Node:
        return self.nodes[name]

    @property
    def servers(self) -> list[Node]:
        return [n for n in self.nodes.values() if n.is_server]

    @property
    def clients(self) -> list[Node]:
        return [n for n in self.nodes.values() if not n.is_server]

    def __enter__(self) -> Self:
        try:
            for node in self.nodes.values():
                if node.process is None:
                    node.start()
            self.settle()
        except BaseException:
            self.stop()
            raise
        return self

    def settle(self, within_s: float = 30.0) -> None:
        """Wait until all agents agree on a leader and all nodes are in the catalog with serfHealth passing."""
        eventually("one leader", within_s, self.leader)
        wanted = set(self.nodes)
        for node in self.nodes.values():
            eventually(
                f"all nodes passing at {node.name}",
                within_s,
                lambda node=node: (
                    wanted <= {c["Node"] for c in node.get("/v1/health/state/passing") if c["CheckID"] == "serfHealth"}
                ),
            )
            node.tree()

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.stop()
        if kind is not None and not issubclass(kind, KeyboardInterrupt):
            for node in self.nodes.values():
                tail = node.log.read_text(errors="replace").splitlines()[-8:] if node.log.exists() else []
                print(f"-- {node.name}\n" + "\n".join(tail), file=sys.stderr)
        if not self._keep:
            shutil.rmtree(self.directory, ignore_errors=True)

    def stop(self) -> None:
        for node in self.nodes.values():
            node.tree()
        terminate([node.process for node in self.nodes.values() if node.process], time.monotonic() + 4)
        for node in self.nodes.values():
            for pid in node.pids:
                if is_alive(pid):
                    send(pid, signal.SIGKILL)
            node.process = None
        reap()

    def leader(self, among: Iterable[Node] = ()) -> Node | None:
        """Return the leader according to `among` (by default all running nodes), or None if they disagree."""
        named = set()
        for node in list(among) or [n for n in self.nodes.values() if n.process is not None]:
            try:
                named.add(node.get("/v1/status/leader", timeout_s=2.0))
            except OSError, http.client.HTTPException, Failure:
                return None
        if len(named) != 1:
            return None
        host = named.pop().rpartition(":")[0]
        return next((n for n in self.servers if n.address == host), None)


# -- processes and sockets ----------------------------------------------------------------------------------------


def reap() -> None:
    """Reap the exited processes that this process adopted."""
    try:
        while os.waitpid(-1, os.WNOHANG)[0]:
            pass
    except ChildProcessError:
        pass


def rss_mb(pid: int) -> float:
    with open(f"/proc/{pid}/statm", encoding="ascii") as file:
        return int(file.read().split()[1]) * os.sysconf("SC_PAGESIZE") / (1 << 20)


def cpu_s(pids: Iterable[int]) -> float:
    """Return the CPU time that these processes have used, in all their threads. Exited processes count as 0."""
    total = 0.0
    clock = ctypes.c_int()
    for pid in pids:
        if not _libc.clock_getcpuclockid(pid, ctypes.byref(clock)):
            with suppress(OSError):
                total += time.clock_gettime(clock.value)
    return total


def is_running(pids: Iterable[int]) -> bool:
    """Return whether a thread of these processes runs, waits for a core or waits for the disk."""
    for pid in pids:
        with suppress(OSError):  # the process or a thread has exited
            for thread in os.listdir(f"/proc/{pid}/task"):
                with open(f"/proc/{pid}/task/{thread}/stat", "rb", buffering=0) as file:
                    if file.read(256).rpartition(b") ")[2].startswith((b"R", b"D")):
                        return True
    return False


def eventually[T](what: str, within_s: float, look: Callable[[], T], *, every_s: float = 0.02) -> T:
    """Poll `look` and return its first true value. Exceptions count as false. Raises Failure on timeout.

    Unlike the tests' function, it polls at a fixed rate and keeps its deadline, because the time is measured.
    """
    deadline = time.monotonic() + within_s
    while True:
        last: object
        try:
            found = look()
            if found:
                return found
            last = found
        except OutOfTime:
            raise
        except (OSError, http.client.HTTPException, ValueError, Failure) as e:
            last = e
        if time.monotonic() > deadline:
            raise Failure(f"{what}: not within {within_s:g} s (last seen: {last!r})")
        time.sleep(every_s)


# -- results ------------------------------------------------------------------------------------------------------


class Verdicts:
    """Results and their targets. `finish` prints them and returns the exit status."""

    def __init__(self, title: str) -> None:
        self._title = title
        self._rows: list[tuple[str, str, str, str]] = []
        self._missed = 0

    def add(self, what: str, figure: str, bar: str = "", ok: bool | None = None) -> None:
        self._missed += ok is False
        if ok is None:
            verdict = ""
        elif ok:
            verdict = "ok"
        else:
            verdict = "MISSED"
        self._rows.append((what, figure, bar, verdict))

    def most(self, what: str, value: float, bar: float, unit: str = "s", *, digits: int = 2) -> None:
        """Record a result that must not exceed its target."""
        self.add(what, f"{value:.{digits}f} {unit}", f"≤ {bar:g} {unit}", value <= bar)

    @contextmanager
    def kept(self) -> Iterator[None]:
        """Print the results so far if the rest of the run fails."""
        try:
            yield
        except BaseException:
            if self._rows:
                self._title += ", as far as it came"
                self.finish()
            raise

    def finish(self) -> int:
        load = os.getloadavg()[0]
        print(f"\n{self._title} (load {load:.1f} on {os.cpu_count()} cores)")
        widths = [max(len(row[i]) for row in self._rows) for i in range(4)]
        for row in self._rows:
            print("  " + "  ".join(cell.ljust(width) for cell, width in zip(row, widths)).rstrip())
        return 1 if self._missed else 0


def spread(values: Sequence[float]) -> str:
    return " ".join(f"{v:.2f}" for v in values)


def median(values: Sequence[float]) -> float:
    return statistics.median(values) if values else float("inf")


def parser(doc: str | None) -> argparse.ArgumentParser:
    made = argparse.ArgumentParser(description=(doc or "").split("\n\n")[0])
    made.add_argument("--keep", action="store_true", help="leave logs and data behind")
    made.add_argument("--network", default="127.0.2.", help="the agents' addresses begin so (default 127.0.2.)")
    return made


def positive(text: str) -> int:
    """Convert an option that must be a whole number above 0."""
    if not text.isdigit() or not int(text):
        raise argparse.ArgumentTypeError(f"{text!r} is not a whole number above 0")
    return int(text)


def guarded(run: Callable[[], int], *, within_s: float) -> int:
    """Call `run` with a time limit of `within_s`. SIGTERM acts like Ctrl-C, so that cleanup always runs."""

    def out_of_time(*_: Any) -> None:
        raise OutOfTime(f"not done within {within_s:g} s")

    signal.signal(signal.SIGALRM, out_of_time)
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(130))
    signal.alarm(int(within_s))
    try:
        return run()
    except Failure as e:
        print(f"failed: {e}", file=sys.stderr)
        return 1
    finally:
        signal.alarm(0)
