"""Real Rostra processes for tests: agents started through the console script, asked over HTTP, DNS and the CLI.

`Processes` adopts every descendant (PR_SET_CHILD_SUBREAPER), ends what it started and says what stayed, so a test that
leaves a process behind fails. Each host of a test is a loopback address of its own with free ports; data lies in one
short temporary directory. Nothing here sleeps blindly: `eventually` waits on a condition with a deadline.
"""

import base64
import contextlib
import ctypes
import http.client
import itertools
import json
import os
import random
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Container, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Self

from tests.support import dns_client
from tests.support.fork_server import Forked, ForkServer
from tests.support.waiting import PATIENCE

REPO = Path(__file__).resolve().parents[2]
PR_SET_PDEATHSIG = 1
PR_SET_CHILD_SUBREAPER = 36
POLL_S = 0.01
STOP_S = 5.0

_script = Path(sys.executable).with_name("rostra")
#: How this machine runs the program: the console script where it is installed.
ROSTRA = [str(_script)] if _script.exists() else [sys.executable, "-P", "-m", "rostra.cli.main"]

_hosts = itertools.count(1)
_libc = ctypes.CDLL(None, use_errno=True)
_fork_server = ForkServer()


# -- waiting ---------------------------------------------------------------------------------------------------------


class NotYet(AssertionError):
    """An awaited condition did not become true in time."""


def eventually[T](what: str, look: Callable[[], T], within_s: float = 10.0, every_s: float = POLL_S) -> T:
    """Poll `look` and return its first true value. An exception or failed `assert` means not yet; see `waiting.py`."""
    began = time.monotonic()
    while True:
        last: object
        try:
            found = look()
            if found:
                return found
            last = found
        except (AssertionError, OSError, http.client.HTTPException, ValueError, KeyError, IndexError) as e:
            last = e
        if (waited_s := time.monotonic() - began) > within_s * PATIENCE:
            raise NotYet(f"{what}: not within {within_s:g} s, last seen: {last!r}")
        time.sleep(max(every_s, min(waited_s / 20, 10 * every_s, 0.2)))  # each look slows what it awaits


class Timed:
    """`with Timed() as t: …` then `t.s`."""

    def __enter__(self) -> Self:
        self._began = time.monotonic()
        self.s = 0.0
        return self

    def __exit__(self, *_: object) -> None:
        self.s = time.monotonic() - self._began


# -- addresses -------------------------------------------------------------------------------------------------------


def new_host() -> str:
    """A loopback address that nobody else uses: each test process has a block of its own, each call another one."""
    n = next(_hosts)
    pid = os.getpid()
    return f"127.{64 + pid // 256 % 128}.{pid % 256}.{1 + n % 250}"


#: Above the sidecars' ports, and below those that the kernel gives to whoever binds port 0 or connects.
#: The gap has the default ports of `rostra migrate front`.
_PORT_CANDIDATES = [*range(22_000, 28_500), *range(28_600, 32_000)]
_ports = itertools.cycle(random.SystemRandom().sample(_PORT_CANDIDATES, len(_PORT_CANDIDATES)))


def free_port(host: str) -> int:
    """A port of `host` that is free for TCP and UDP. Nobody else gets it, however late it is bound."""
    for port in itertools.islice(_ports, 100):
        with socket.socket() as tcp, socket.socket(type=socket.SOCK_DGRAM) as udp, contextlib.suppress(OSError):
            tcp.bind((host, port))
            udp.bind((host, port))
            return port
    raise OSError(f"no port of {host} can be bound")


@dataclass(frozen=True)
class Ports:
    """The four ports of an agent."""

    http: int
    dns: int
    server: int
    serf: int

    @classmethod
    def free(cls, host: str) -> Ports:
        return cls(*(free_port(host) for _ in range(4)))

    @property
    def flags(self) -> list[str]:
        return [
            f"-http-port={self.http}",
            f"-dns-port={self.dns}",
            f"-server-port={self.server}",
            f"-serf-lan-port={self.serf}",
        ]


# -- asking ----------------------------------------------------------------------------------------------------------


@dataclass(frozen=True)
class Answer:
    status: int
    headers: http.client.HTTPMessage
    body: bytes

    @property
    def text(self) -> str:
        return self.body.decode()

    def json(self) -> Any:
        assert self.status == 200, f"{self.status} {self.body!r}"
        return json.loads(self.body)


class Api:
    """HTTP of one agent, a connection for each request."""

    def __init__(self, host: str, port: int) -> None:
        self.host = host
        self.port = port

    @property
    def address(self) -> str:
        return f"{self.host}:{self.port}"

    def request(self, method: str, path: str, body: Any = None, *, timeout_s: float = 10.0) -> Answer:
        data = body if isinstance(body, bytes) or body is None else json.dumps(body).encode()
        connection = http.client.HTTPConnection(self.host, self.port, timeout=timeout_s)
        try:
            connection.request(method, path, data)
            response = connection.getresponse()
            return Answer(response.status, response.headers, response.read())
        finally:
            connection.close()

    def get(self, path: str, *, timeout_s: float = 10.0) -> Answer:
        return self.request("GET", path, timeout_s=timeout_s)

    def put(self, path: str, body: Any = None, *, timeout_s: float = 10.0) -> Answer:
        return self.request("PUT", path, body, timeout_s=timeout_s)

    def done(self, path: str, body: Any = None) -> None:
        """A PUT that must succeed."""
        answer = self.put(path, body, timeout_s=10 * PATIENCE)
        assert answer.status == 200, f"PUT {path}: {answer.status} {answer.body!r}"

    def write_key(self, key: str, value: str) -> bool:
        answer = self.put(f"/v1/kv/{key}", value.encode())
        assert answer.status == 200, f"{answer.status} {answer.body!r}"
        assert answer.body.strip() == b"true", f"{answer.status} {answer.body!r}"
        return True

    def keys(self, prefix: str, mode: str = "") -> dict[str, str]:
        rows = self.get(f"/v1/kv/{prefix}?recurse{mode}", timeout_s=20).json()
        return {row["Key"]: base64.b64decode(row["Value"] or "").decode() for row in rows}

    def check_status(self, node: str, check_id: str = "serfHealth") -> str:
        rows = self.get(f"/v1/health/node/{node}").json()
        return next((row["Status"] for row in rows if row["CheckID"] == check_id), "")

    def passing(self, service: str) -> list[str]:
        """The ids of the instances of `service` whose checks pass."""
        rows = self.get(f"/v1/health/service/{service}?passing").json()
        return sorted(row["Service"]["ID"] for row in rows)


@dataclass(frozen=True)
class Done:
    """The exit status and output of a finished command."""

    status: int
    out: str
    err: str

    @property
    def first_line(self) -> str:
        """Return the first line of stderr."""
        return self.err.splitlines()[0] if self.err else ""


def run(
    argv: Sequence[str | Path],
    *,
    env: Mapping[str, str] | None = None,
    timeout_s: float = 20.0,
    stdin: bytes = b"",
    cwd: Path | None = None,
) -> Done:
    """Run a command to its end."""
    done = subprocess.run(
        [str(a) for a in argv],
        input=stdin,
        capture_output=True,
        timeout=timeout_s * PATIENCE,
        env=env,
        cwd=cwd,
        # Linux divides CPU time among sessions, and `init` gives the server that it starts only 30 s.
        start_new_session="init" in argv,
    )
    return Done(done.returncode, done.stdout.decode(), done.stderr.decode())


def dig(host: str, port: int, *question: str, tcp: bool = False) -> str:
    """Run dig and return its output: the whole response, or only the records with "+short"."""
    argv = ["dig", f"@{host}", "-p", str(port), "+time=10", "+tries=1", "+tcp" if tcp else "+notcp", *question]
    return run(argv).out


def dig_short(host: str, port: int, *question: str, tcp: bool = False) -> list[str]:
    lines = dig(host, port, "+short", *question, tcp=tcp).splitlines()
    return sorted(line for line in lines if not line.startswith(";"))


# -- processes -------------------------------------------------------------------------------------------------------


def live_processes() -> dict[int, tuple[int, str]]:
    """Every live process: pid → (its parent, its state letter). Zombies are included."""
    found = {}
    for entry in os.listdir("/proc"):
        if entry.isdigit():
            try:
                with open(f"/proc/{entry}/stat", encoding="ascii", errors="replace") as file:
                    fields = file.read().rpartition(")")[2].split()
            except OSError:
                continue
            found[int(entry)] = (int(fields[1]), fields[0])
    return found


def descendants(root: int, but: Container[int] = ()) -> list[int]:
    """All live processes below `root`, nearest first. Those of `but` are left out, with all that is below them."""
    children: dict[int, list[int]] = {}
    for pid, (parent, state) in live_processes().items():
        if state != "Z" and pid not in but:
            children.setdefault(parent, []).append(pid)
    found: list[int] = []
    todo = [root]
    while todo:
        below = children.get(todo.pop(0), [])
        found += below
        todo += below
    return found


def command_line(pid: int) -> str:
    try:
        return Path(f"/proc/{pid}/cmdline").read_bytes().replace(b"\0", b" ").decode(errors="replace").strip()
    except OSError:
        return ""


def is_alive(pid: int) -> bool:
    """Whether it runs; a zombie does not."""
    try:
        return Path(f"/proc/{pid}/stat").read_text(errors="replace").rpartition(")")[2].split()[0] != "Z"
    except OSError:
        return False


def send(pid: int, number: int) -> None:
    with contextlib.suppress(ProcessLookupError):
        os.kill(pid, number)


def adopt_orphans(is_on: bool) -> None:
    _libc.prctl(PR_SET_CHILD_SUBREAPER, int(is_on), 0, 0, 0)


def die_with_parent() -> None:
    """Have the kernel kill this process when its parent exits. Needed in a new session, which group signals miss."""
    _libc.prctl(PR_SET_PDEATHSIG, signal.SIGKILL, 0, 0, 0)


def freeze(pid: int) -> None:
    """SIGSTOP reaches one thread, and the others go on until that one has had its turn."""

    def stands() -> bool:
        return all("\tT (stopped)" in one.read_text() for one in Path(f"/proc/{pid}/task").glob("*/status"))

    os.kill(pid, signal.SIGSTOP)
    eventually("all its threads stand", stands)


class Process:
    """One process that a test started; what it prints goes to a file."""

    def __init__(self, popen: subprocess.Popen[bytes] | Forked, log_path: Path) -> None:
        self.popen = popen
        self.log_path = log_path

    @property
    def pid(self) -> int:
        return self.popen.pid

    @property
    def log(self) -> str:
        return self.log_path.read_text(errors="replace")

    @property
    def lines(self) -> list[str]:
        """Of its log, without the one that says that a busy machine has held its server up."""
        return [line for line in self.log.splitlines() if "the server does not respond; " not in line]

    def tree(self) -> list[int]:
        """This process and all below it."""
        return [self.pid, *descendants(self.pid)]

    def send(self, number: int) -> None:
        if self.popen.poll() is None:
            send(self.pid, number)

    def wait(self, timeout_s: float) -> int:
        return self.popen.wait(timeout_s * PATIENCE)

    def stop(self, number: int = signal.SIGTERM, within_s: float = STOP_S) -> int:
        """Signal it and wait for it and everything below it; its exit status. Fails when one of them stays."""
        tree = self.tree()
        self.send(number)
        status = self.wait(within_s)
        eventually("the end of its children", lambda: gone(tree), within_s)
        return status

    def kill_tree(self) -> None:
        """kill -9 of it and all below it at once, as a power cut would."""
        tree = self.tree()
        for pid in tree:
            send(pid, signal.SIGKILL)
        self.wait(STOP_S)
        eventually("all of them dead", lambda: gone(tree), STOP_S)


def start(argv: Sequence[str | Path], log_path: Path, env: Mapping[str, str], **options: Any) -> Process:
    """Start a process in its own session, and append its output to a file. The caller must end it."""
    with log_path.open("ab") as log:
        popen = subprocess.Popen(
            [str(a) for a in argv],
            stdin=subprocess.DEVNULL,
            stdout=log,
            stderr=subprocess.STDOUT,
            env=env,
            start_new_session=True,
            **options,
        )
    return Process(popen, log_path)


def terminate(started: Sequence[Process], deadline: float) -> None:
    """Send SIGTERM to all, and wait until they have exited or the monotonic clock reaches `deadline`."""
    for process in started:
        process.send(signal.SIGTERM)
    for process in started:
        with contextlib.suppress(subprocess.TimeoutExpired):
            process.popen.wait(max(0.01, deadline - time.monotonic()))


def gone(pids: Sequence[int]) -> bool:
    """Whether none of them runs any more."""
    return not any(is_alive(pid) for pid in pids)


@dataclass
class Agent:
    """A `rostra agent` of a test and the ways to ask it."""

    name: str
    host: str
    ports: Ports
    process: Process
    argv: list[str]
    data_dir: Path | None
    env: dict[str, str] = field(repr=False, default_factory=dict)

    @property
    def api(self) -> Api:
        return Api(self.host, self.ports.http)

    def server_pid(self) -> int:
        """Return the pid of this agent's child server process."""
        return next(p for p in descendants(self.process.pid) if "rostra.server" in command_line(p))

    def proxy_pids(self) -> list[int]:
        return [p for p in descendants(self.process.pid) if "rostra.connect_proxy" in command_line(p)]

    def rostra(self, *words: str, stdin: bytes = b"") -> Done:
        """Run the CLI against this agent, which is selected through the environment."""
        env = {**self.env, "CONSUL_HTTP_ADDR": self.api.address}
        return run([*ROSTRA, *words], env=env, stdin=stdin)

    def said(self, *words: str, stdin: bytes = b"") -> str:
        """Run a CLI command that must succeed, and return its output."""
        done = self.rostra(*words, stdin=stdin)
        assert done.status == 0, f"rostra {' '.join(words)}: {done.status} {done.err}"
        return done.out

    def dig(self, *question: str, tcp: bool = False) -> list[str]:
        return dns_client.records(self.host, self.ports.dns, *question, tcp=tcp)

    def wait_until_started(self) -> None:
        """Wait until the HTTP port accepts connections, or the process has exited."""

        def has_started() -> bool:
            if self.process.popen.poll() is None:
                socket.create_connection((self.host, self.ports.http), timeout=1).close()
            return True

        eventually(f"{self.name} listens", has_started, 30)

    def answers(self) -> bool:
        """Return whether the agent knows a leader. Raises AssertionError if the process has exited."""
        assert self.process.popen.poll() is None, f"{self.name} ended: {self.process.log}"
        return self.api.get("/v1/status/leader", timeout_s=2).body.strip() not in (b'""', b"")

    def is_registered(self) -> bool:
        return self.answers() and self.api.check_status(self.name) == "passing"


class Processes:
    """A process manager that adopts orphans, stops everything at the end, and reports what survived.

    With `may_fork`, it forks agents (`fork_server.py`), unless they have a special environment. It never forks a
    restarted agent, which must not get the hash seed and the import time of its predecessor.
    """

    def __init__(self, *, may_fork: bool = False) -> None:
        # Short, because a unix socket's path is: pytest's own directories are not.
        self.directory = Path(tempfile.mkdtemp(prefix="rostra-e2e-"))
        self.env = {
            **{k: v for k, v in os.environ.items() if not k.startswith(("CONSUL_", "ROSTRA_"))},
            "XDG_STATE_HOME": str(self.directory / "state"),
            "TMPDIR": str(self.directory / "tmp"),
            "PYTHONUNBUFFERED": "1",
        }
        (self.directory / "tmp").mkdir()
        self._forkable_env = dict(self.env) if may_fork else None
        self._agent_names: set[str] = set()
        self._started: list[Process] = []
        self._logs = itertools.count(1)
        self._before = set(descendants(os.getpid()))
        adopt_orphans(True)

    # -- starting

    def start(
        self,
        argv: Sequence[str | Path],
        *,
        env: Mapping[str, str] | None = None,
        cwd: Path | None = None,
        preexec_fn: Callable[[], None] | None = None,
    ) -> Process:
        """A process in a session of its own, its output in a log file."""
        process = start(argv, self._new_log(), {**self.env, **(env or {})}, cwd=cwd, preexec_fn=preexec_fn)
        self._started.append(process)
        return process

    def agent(
        self,
        name: str,
        *flags: str,
        host: str = "",
        ports: Ports | None = None,
        data_dir: Path | None = None,
        preexec_fn: Callable[[], None] | None = None,
        env: Mapping[str, str] | None = None,
        wait: bool = True,
    ) -> Agent:
        """Start `rostra agent FLAGS` on its own address and ports. With `wait`, return once it listens or exits."""
        host = host or new_host()
        ports = ports or Ports.free(host)
        argv = ["agent", *flags, f"-node={name}", f"-bind={host}", f"-client={host}", *ports.flags]
        if data_dir is not None:
            argv.append(f"-data-dir={data_dir}")
        command = [*ROSTRA, *map(str, argv)]
        whole_env = {**self.env, **(env or {})}
        is_plain = whole_env == self._forkable_env and preexec_fn is None and name not in self._agent_names
        self._agent_names.add(name)
        if is_plain and _fork_server.can_fork(command):
            log_path = self._new_log()
            process = Process(_fork_server.fork(command, log_path, whole_env), log_path)
            self._started.append(process)
        else:
            process = self.start(command, env=env, preexec_fn=preexec_fn)
        agent = Agent(name, host, ports, process, argv, data_dir, whole_env)
        if wait:
            agent.wait_until_started()
        return agent

    def dev(self, name: str = "dev", *flags: str, host: str = "", ports: Ports | None = None) -> Agent:
        """A `-dev` agent whose node is registered and passing."""
        agent = self.agent(name, "-dev", *flags, host=host, ports=ports)
        eventually("the dev agent is ready", agent.is_registered, 15)
        return agent

    def server(
        self, name: str = "s1", *flags: str, data_dir: Path | None = None, wait: bool = True, host: str = ""
    ) -> Agent:
        """A single `-server -bootstrap` agent with a data directory."""
        data_dir = data_dir or self.directory / name
        agent = self.agent(name, "-server", "-bootstrap-expect=1", *flags, data_dir=data_dir, host=host)
        if wait:
            eventually("the server is ready", agent.is_registered, 15)
        return agent

    def restart(self, agent: Agent, *, wait: bool = True) -> Agent:
        """Start the same agent again, with the same flags. With `wait`, return once it listens or exits."""
        agent.process = self.start([*ROSTRA, *agent.argv])
        if wait:
            agent.wait_until_started()
        return agent

    def rostra(self, *words: str, timeout_s: float = 20.0, **env: str) -> Done:
        """A command that ends by itself."""
        return run([*ROSTRA, *words], env={**self.env, **env}, timeout_s=timeout_s)

    def _new_log(self) -> Path:
        return self.directory / f"{next(self._logs)}.log"

    # -- ending

    def left(self) -> list[int]:
        """Return new live descendants of this process, including adopted ones, and reap the dead ones."""
        mine = {p.pid for p in self._started}
        me = os.getpid()
        for pid, (parent, state) in live_processes().items():
            if parent == me and state == "Z" and pid not in mine and pid not in self._before:
                with contextlib.suppress(ChildProcessError):
                    os.waitpid(pid, os.WNOHANG)
        # In one look: the processes of a module may start others meanwhile.
        return descendants(me, {*self._before, _fork_server.pid})

    def close(self) -> list[str]:
        """Stop everything in reverse order; the command lines of what had to be killed."""
        deadline = time.monotonic() + STOP_S
        terminate(self._started[::-1], deadline)
        for pid in self.left():
            if "migrate keep-redirect" in command_line(pid):  # it runs for as long as its host is fronted
                send(pid, signal.SIGTERM)
        with contextlib.suppress(NotYet):
            eventually("no process is left", lambda: not self.left(), max(1.0, deadline - time.monotonic()))
        stayed = [f"{pid} {command_line(pid)}" for pid in self.left()]
        while left := self.left():
            for pid in left:
                send(pid, signal.SIGKILL)
            for process in self._started:
                process.popen.poll()
            time.sleep(POLL_S)
        adopt_orphans(False)
        shutil.rmtree(self.directory, ignore_errors=True)
        return stayed

    def logs(self) -> str:
        """Return the output of all processes, for the report of a failed test."""
        parts = []
        for process in self._started:
            argv = " ".join(str(a) for a in process.popen.args) if isinstance(process.popen.args, list) else ""
            parts.append(f"--- {argv}\n{process.log[-6000:]}")
        return "\n".join(parts)


@contextlib.contextmanager
def processes(*, may_fork: bool = False) -> Iterator[Processes]:
    """`Processes` for a test or a module of tests. Fails when a process stayed."""
    found = Processes(may_fork=may_fork)
    try:
        yield found
    except BaseException:
        print(found.logs())
        found.close()
        raise
    logs = found.logs()
    stayed = found.close()
    if stayed:
        print(logs)
    assert not stayed, f"processes were left: {stayed}"


class ProcessCluster:
    """Servers and clients of one cluster, each on an address of its own, all with the same ports and secret."""

    def __init__(self, processes: Processes, servers: Sequence[str], clients: Sequence[str] = (), *flags: str) -> None:
        self._processes = processes
        self.server_names = list(servers)
        self.client_names = list(clients)
        self.hosts = {name: new_host() for name in (*servers, *clients)}
        self.ports = Ports.free(self.hosts[servers[0]])
        self.secret = base64.b64encode(os.urandom(32)).decode()
        self._flags = [*flags, "-retry-interval=1s", f"-encrypt={self.secret}"]
        self._flags += [f"-retry-join={self.hosts[name]}:{self.ports.serf}" for name in servers]
        self.agents: dict[str, Agent] = {}

    def start(self, *names: str, env: Mapping[str, str] | None = None, flags: Sequence[str] = ()) -> None:
        """Start all or these nodes, and wait until they listen. `env` selects another version; see `releases.py`."""
        for name in names or self.hosts:
            role = ["-server", f"-bootstrap-expect={len(self.server_names)}"] if name in self.server_names else []
            self.agents[name] = self._processes.agent(
                name,
                *role,
                *self._flags,
                *flags,
                host=self.hosts[name],
                ports=self.ports,
                data_dir=self._processes.directory / name,
                env=env,
                wait=False,
            )
        for name in names or self.hosts:
            self.agents[name].wait_until_started()

    def wait_until_healthy(self, within_s: float = 25.0) -> None:
        """Until every agent answers and sees everyone alive and passing."""

        def healthy() -> bool:
            for agent in self.agents.values():
                assert agent.answers(), agent.name
                nodes = agent.api.get("/v1/health/state/passing").json()
                passing = {row["Node"] for row in nodes if row["CheckID"] == "serfHealth"}
                assert passing == set(self.hosts), f"{agent.name} sees {passing}"
            return True

        eventually("the cluster is healthy", healthy, within_s)

    def leader(self) -> Agent:
        """Return the leader that the running servers agree on. Raises AssertionError while they disagree."""
        said = set()
        for name in self.server_names:
            if self.agents[name].process.popen.poll() is None:
                said.add(self.agents[name].api.get("/v1/status/leader", timeout_s=2).json())
        assert len(said) == 1, said
        assert said != {""}, "they know no leader"
        host = said.pop().rpartition(":")[0]
        return self.agents[next(name for name, h in self.hosts.items() if h == host)]

    def leading(self) -> Agent:
        """Wait until the running servers agree on a leader, and return it."""
        return eventually("the servers agree upon a leader", self.leader, 30)

    def lead(self, name: str) -> None:
        """Transfer leadership to that server. On a busy machine a transfer may time out, or another server may win."""

        def leads() -> bool:
            self.agents[name].said("operator", "raft", "transfer-leader", f"-id={name}")
            return self.leading().name == name

        eventually(f"{name} leads", leads, 20)

    def others(self, agent: Agent) -> list[Agent]:
        """The other servers."""
        return [self.agents[n] for n in self.server_names if n != agent.name]


# -- things to talk to -----------------------------------------------------------------------------------------------


class EchoServer:
    """A TCP server in this process that sends back what it gets, after its name; counts its connections."""

    def __init__(self, host: str, name: str = "") -> None:
        self._listener = socket.create_server((host, 0))
        self.host = host
        self.port = int(self._listener.getsockname()[1])
        self._greeting = name.encode()
        self.accepted = 0
        threading.Thread(target=self._accept, daemon=True).start()

    def _accept(self) -> None:
        while True:
            try:
                connection, _ = self._listener.accept()
            except OSError:
                return
            self.accepted += 1
            threading.Thread(target=self._serve, args=(connection,), daemon=True).start()

    def _serve(self, connection: socket.socket) -> None:
        with connection, contextlib.suppress(OSError):
            connection.sendall(self._greeting)
            while data := connection.recv(65536):
                connection.sendall(data)

    def close(self) -> None:
        with contextlib.suppress(OSError):
            self._listener.shutdown(socket.SHUT_RDWR)
        self._listener.close()


class HealthPage:
    """An HTTP server in this process whose only page has the status that `status` says; it keeps what is posted."""

    def __init__(self, host: str) -> None:
        from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

        page = self

        class Handler(BaseHTTPRequestHandler):
            def do_GET(self) -> None:
                page.asked += 1
                if size := int(self.headers.get("Content-Length") or 0):
                    page.posted.append((dict(self.headers), self.rfile.read(size)))
                self.send_response(page.status)
                self.send_header("Content-Length", "3")
                self.end_headers()
                self.wfile.write(b"ok\n")

            do_POST = do_GET

            def log_message(self, format: str, *args: object) -> None:
                pass

        self.status = 200
        self.asked = 0
        self.posted: list[tuple[dict[str, str], bytes]] = []
        self._server = ThreadingHTTPServer((host, 0), Handler)
        self._server.daemon_threads = True
        self.host = host
        self.port = self._server.server_address[1]
        threading.Thread(target=self._server.serve_forever, kwargs={"poll_interval": 0.05}, daemon=True).start()

    @property
    def url(self) -> str:
        return f"http://{self.host}:{self.port}/"

    def close(self) -> None:
        self._server.shutdown()
        self._server.server_close()
