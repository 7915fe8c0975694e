"""The whole product on one machine: `make demo`.

Three servers, two client agents, two services over mutual TLS, an intention that cuts them off, a leader killed
without loss, clients that restart without servers, and a second datacenter.

Each address 127.0.10.x plays a host. Every command is shown with what it truly answered, every step is checked, and the
first that fails is named (exit 1). `KEEP=1` leaves everything running until Ctrl-C. No process stays, whatever happens:
this one adopts all its descendants and ends them. It needs Linux and `dig`.

Steps 12 to 15 need Envoy and are skipped without it. With `ROSTRA_REQUIRE_ENVOY=1` a missing Envoy is a failure.
"""

import base64
import ctypes
import os
import shlex
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Sequence
from pathlib import Path

from demo_stage import (
    CLIENTS,
    HOSTS,
    MEMBERS,
    REMOTE,
    ROSTRA,
    SERVERS,
    UPSTREAM,
    Failure,
    answer,
    api,
    check,
    eventually,
    get,
    http_request,
    ok,
    paint,
    present_step,
    resolve,
    rostra,
    run,
    show,
    step,
)
from demo_traffic import Requests, the_mesh_is_seen

from rostra.agent.proxies.xds.program import find_envoy, unusable

HERE = Path(__file__).resolve().parent
#: name → (node, port)
APPLICATIONS = {"web": ("c1", 9090), "api-1": ("c1", 9001), "api-2": ("c2", 9001)}
KEYS = 200

PR_SET_PDEATHSIG = 1
PR_SET_CHILD_SUBREAPER = 36
#: The time that processes have to exit after SIGTERM, before they are killed.
STOP_TIMEOUT_S = 20


# -- processes ----------------------------------------------------------------------------------------------------


class Processes:
    """Everything started here, by name, each in a session of its own so that Ctrl-C reaches only this script."""

    def __init__(self, logs: Path) -> None:
        self._logs = logs
        self._running: dict[str, subprocess.Popen[bytes]] = {}
        self._libc = ctypes.CDLL(None, use_errno=True)
        self._libc.prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)

    def start(self, name: str, command: Sequence[str | Path]) -> None:
        with open(self._logs / f"{name}.log", "ab") as log:
            self._running[name] = subprocess.Popen(
                [str(word) for word in command],
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=subprocess.STDOUT,
                start_new_session=True,
                preexec_fn=lambda: self._libc.prctl(PR_SET_PDEATHSIG, signal.SIGTERM, 0, 0, 0),
            )

    def check_alive(self) -> None:
        for name, process in self._running.items():
            if process.poll() is not None:
                raise Failure(f"{name} exited with code {process.returncode}; see {self._logs / name}.log")

    def stop(self, name: str) -> None:
        process = self._running.pop(name)
        process.terminate()
        process.wait(10)

    def kill_tree(self, name: str) -> int:
        """Kill a process and all its descendants with SIGKILL. Return how many were killed."""
        process = self._running.pop(name)
        victims = [process.pid, *descendants(process.pid)]
        for pid in victims:
            send(pid, signal.SIGKILL)
        process.wait(10)
        return len(victims)

    def stop_all(self) -> tuple[float, int]:
        """Stop all processes. Return the seconds that it took and how many had to be killed."""
        began = time.monotonic()
        for process in self._running.values():
            send(process.pid, signal.SIGTERM)
        while reap() and time.monotonic() - began < STOP_TIMEOUT_S:
            time.sleep(0.02)
        stubborn = len(descendants(os.getpid()))
        while left := descendants(os.getpid()):
            for pid in left:
                send(pid, signal.SIGKILL)
            reap()
            time.sleep(0.02)
        return time.monotonic() - began, stubborn


def descendants(root: int) -> list[int]:
    """Return the PIDs of all live descendants of `root`."""
    children: dict[int, list[int]] = {}
    for entry in os.listdir("/proc"):
        if entry.isdigit():
            try:
                with open(f"/proc/{entry}/stat", encoding="ascii", errors="replace") as file:
                    fields = file.read().rpartition(")")[2].split()
            except OSError:
                continue
            if fields[0] != "Z":
                children.setdefault(int(fields[1]), []).append(int(entry))
    found = []
    todo = [root]
    while todo:
        below = children.get(todo.pop(), [])
        found += below
        todo += below
    return found


def reap() -> bool:
    """Reap the processes that have exited, and return whether any remain.

    `descendants` cannot decide that, because it misses a process whose parent is just exiting.
    """
    while True:
        try:
            pid, _ = os.waitpid(-1, os.WNOHANG)
        except ChildProcessError:
            return False
        if pid == 0:
            return True


def send(pid: int, number: int) -> None:
    try:
        os.kill(pid, number)
    except ProcessLookupError:
        pass


# -- the story ----------------------------------------------------------------------------------------------------


class Demo:
    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.logs = directory / "logs"
        self.logs.mkdir()
        self.processes = Processes(self.logs)
        self.commands: dict[str, list[str]] = {}
        self.acknowledged: dict[str, str] = {}

    def play(self) -> None:
        self.servers_elect_a_leader()
        self.applications_start()
        self.clients_join()
        self.services_are_registered()
        self.dns_finds_them()
        self.web_reaches_api()
        self.a_stopped_instance_leaves()
        self.an_intention_denies()
        self.an_intention_allows()
        self.the_leader_is_killed()
        self.the_killed_server_returns()
        if why := unusable(find_envoy()):
            step(f"12. to 15. are skipped (canary, fault injection, outlier detection, JWT). {why}")
        else:
            Requests(self.directory).play()
        the_mesh_is_seen()
        self.clients_restart_without_servers()
        self.a_second_datacenter_is_linked()

    def servers_elect_a_leader(self) -> None:
        step("1. Three servers elect a leader")
        secret = run([ROSTRA, "keygen"], "rostra keygen", quiet=True)
        show("rostra keygen > cluster.hcl   # the shared secret with which nodes enroll")
        config = self.directory / "cluster.hcl"
        config.touch(0o600)
        config.write_text(f'encrypt = "{secret}"\nconnect {{ enabled = true }}\noffline_start {{ mesh = true }}\n')
        for name in SERVERS:
            self.start_agent(name, "-server", "-bootstrap-expect=3")
        leader, took = eventually("one leader, known to all three servers", self.leader)
        show(f"GET http://{SERVERS['s1']}:8500/v1/status/leader")
        answer(f'"{leader}"')
        ok(f"{self.name_of(leader)} is the leader, {took:.1f} s after startup")
        eventually("three members alive", lambda: self.alive("s1") == set(SERVERS))
        rostra("members", at="s1")

    def applications_start(self) -> None:
        step("2. Three ordinary applications start; they know nothing about Rostra")
        for name, (node, port) in APPLICATIONS.items():
            self.start_application(name)
            self.wait_for_application(name, f"http://{HOSTS[node]}:{port}/whoami")
        ok("web, api-1 and api-2 respond on their own ports")

    def clients_join(self) -> None:
        step("3. Two client agents join, with service definitions in their -config-dir")
        for node in CLIENTS:
            services = self.directory / f"{node}.d"
            services.mkdir()
            for name, text in definitions(node).items():
                (services / f"{name}.hcl").write_text(text)
        show("cat c1.d/web.hcl")
        answer((self.directory / "c1.d/web.hcl").read_text())
        for name in CLIENTS:
            self.start_agent(name, f"-config-dir={self.directory / name}.d")
        _, took = eventually("five members alive", lambda: self.alive("c2") == set(MEMBERS))
        rostra("members", at="c1")
        ok(f"both joined within {took:.1f} s")

    def services_are_registered(self) -> None:
        step("4. Their services are in the catalog, and their checks pass")
        wanted = {"web": 1, "api": 2, "web-sidecar-proxy": 1, "api-sidecar-proxy": 2}

        def passing() -> bool:
            counts = {name: len(api("s2", f"/health/service/{name}?passing")) for name in wanted}
            check(counts == wanted, f"passing instances: {counts}")
            return True

        _, took = eventually("all instances and sidecars passing", passing)
        rostra("catalog", "services", "-tags", at="s2")
        ok(f"web, both api instances and their sidecars are healthy (waited {took:.1f} s)")

    def dns_finds_them(self) -> None:
        step("5. DNS resolves the services on every host")
        found = resolve("api.service.consul", at="c2")
        check(found == ["127.0.10.4", "127.0.10.5"], f"A records of api: {found}")
        found = resolve("_api._tcp.service.consul", "SRV", at="s3")
        expected = ["1 1 9001 c1.node.dc1.consul.", "1 1 9001 c2.node.dc1.consul."]
        check(found == expected, f"SRV records of api: {found}")
        found = resolve("v2.api.service.consul", at="c1")
        check(found == ["127.0.10.5"], f"A records of api with the tag v2: {found}")
        ok("the A, SRV and tag lookups are correct")

    def web_reaches_api(self) -> None:
        step("6. web calls api through a local port; the sidecars use mutual TLS between the hosts")
        seen, _ = eventually("responses from both api instances", self.both_seen)
        for name in sorted(seen):
            show(f"GET http://{HOSTS['c1']}:9090/call")
            answer(f"web got a response from {name}")
        mesh_port = api("c2", "/agent/service/api-sidecar-proxy")["Port"]
        url = f"http://{HOSTS['c2']}:{mesh_port}/whoami"
        show(f"GET {url}   # the mesh port, without a certificate")
        status, text = get(url)
        answer(text)
        check("refused" not in text, f"nothing listens on the mesh port: {text}")
        check(status == 0, f"the sidecar accepted a client without a certificate: {status} {text}")
        ok("web reaches both instances, and the mesh port rejects clients without a certificate")

    def a_stopped_instance_leaves(self) -> None:
        step("7. One api instance stops and is removed from DNS")
        show("kill api-2")
        self.processes.stop("api-2")
        _, took = eventually(
            "api-2 gone from DNS", lambda: resolve("api.service.consul", at="s1", quiet=True) == ["127.0.10.4"]
        )
        resolve("api.service.consul", at="s1")
        ok(f"removed {took:.1f} s after it stopped; its check runs every second")
        eventually("web reaches only api-1", lambda: {self.call() for _ in range(5)} == {"api-1"})
        ok("web continues with api-1")
        self.start_application("api-2")
        _, took = eventually("api-2 back", lambda: len(resolve("api.service.consul", at="s1", quiet=True)) == 2)
        eventually("responses from both api instances", self.both_seen)
        ok(f"after a restart, it is back in DNS within {took:.1f} s")

    def an_intention_denies(self) -> None:
        step("8. A deny intention blocks web from api, and closes open connections")
        stream = Stream(UPSTREAM)
        show(f"GET http://{UPSTREAM[0]}:{UPSTREAM[1]}/stream   # kept open")
        answer(f"{stream.first()} ... (and so on, 20 times a second)")
        try:
            check(stream.ended_at(within_s=0.5) is None, "the open connection ended before anything was denied")
            began = time.monotonic()
            rostra("intention", "create", "-deny", "web", "api", at="s3")
            ended_at = stream.ended_at(within_s=10.0)
        finally:
            stream.close()
        if ended_at is None:
            raise Failure("the open connection was still alive 10 s after the command had returned")
        ok(f"the open connection closed {(ended_at - began) * 1000:.0f} ms after the command started")
        show(f"GET http://{HOSTS['c1']}:9090/call")
        status, text = get(f"http://{HOSTS['c1']}:9090/call")
        answer(f"{status} {text}")
        refused = [get(f"http://{HOSTS['c1']}:9090/call")[0] for _ in range(10)]
        check(status == 502 and set(refused) == {502}, f"new connections were not all refused: {[status, *refused]}")
        said = rostra("intention", "check", "web", "api", at="c1", expect=1)
        check("Denied" in said, said)
        ok("new connections are refused")

    def an_intention_allows(self) -> None:
        step("9. An allow intention restores the traffic")
        rostra("intention", "create", "-replace", "-allow", "web", "api", at="s1")
        _, took = eventually("web reaches both api instances again", self.both_seen)
        show(f"GET http://{HOSTS['c1']}:9090/call")
        answer(get(f"http://{HOSTS['c1']}:9090/call")[1])
        ok(f"both instances respond again, {took * 1000:.0f} ms after the command")

    def the_leader_is_killed(self) -> None:
        step("10. The leader is killed with kill -9")
        self.victim = self.name_of(self.leader())
        for n in range(KEYS):
            self.write(f"demo/{n:04}", f"value {n}")
        rostra("kv", "put", "demo/last-words", "written before the kill", at="c1")
        self.acknowledged["demo/last-words"] = "written before the kill"
        show(f"kill -9 {self.victim}   # the agent and the server process")
        began = time.monotonic()
        count = self.processes.kill_tree(self.victim)
        eventually("a write is acknowledged", lambda: self.write("demo/after", "written after the kill"))
        took = time.monotonic() - began
        ok(f"{count} processes killed; the next write was acknowledged after {took:.2f} s")
        rostra("kv", "get", "demo/after", at="c2")
        at = next(n for n in SERVERS if n != self.victim)
        leader, _ = eventually("another leader", lambda: self.leader())
        check(self.name_of(leader) != self.victim, f"{self.victim} was killed but is still the leader")
        self.check_keys("c1", "")
        self.check_keys(at, "&stale")
        found = resolve("api.service.consul", at="c2")
        check(len(found) == 2, f"A records of api: {found}")
        check(self.both_seen(), "web does not reach both api instances")
        kept = len(self.acknowledged)
        ok(f"{self.name_of(leader)} is the new leader; all {kept} acknowledged keys remain; DNS and mesh work")

    def the_killed_server_returns(self) -> None:
        step("11. The killed server returns and catches up")
        self.start_agent(self.victim, "-server", "-bootstrap-expect=3")
        _, took = eventually("its own copy holds every key", lambda: self.check_keys(self.victim, "&stale", quiet=True))
        eventually("five members alive", lambda: self.alive(self.victim) == set(MEMBERS))
        rostra("kv", "get", "-stale", "demo/after", at=self.victim)
        rostra("members", at=self.victim)
        ok(f"{self.victim} holds all {len(self.acknowledged)} keys, {took:.1f} s after its restart")
        self.processes.check_alive()

    def a_second_datacenter_is_linked(self) -> None:
        step("18. A second datacenter links with a one-time token, and follows the first")
        show(f"rostra link create -http-addr={HOSTS['s1']}:8500 dc2   # prints the token for dc2.hcl")
        token = rostra("link", "create", "dc2", at="s1", quiet=True).splitlines()[0]
        config = self.directory / "dc2.hcl"
        config.touch(0o600)
        config.write_text(
            f'datacenter = "dc2"\nprimary_datacenter = "dc1"\nlink_token = "{token}"\n'
            'service { name = "db", port = 5432 }\n'
        )
        show("cat dc2.hcl")
        answer(config.read_text().replace(token, "..."))
        self.start_agent(REMOTE, "-server", "-bootstrap", config=config.name, joins=())
        _, took = eventually("dc1 finds db in dc2", lambda: api("c1", "/health/service/db?passing&dc=dc2"))
        rostra("link", "list", at="s1")
        found = resolve("db.service.dc2.consul", at="c1")
        check(found == [HOSTS[REMOTE]], f"A records of db in dc2: {found}")
        found, _ = eventually("dc2 resolves api in dc1", lambda: api(REMOTE, "/health/service/api?dc=dc1"))
        check(len(found) == 2, f"dc2 sees {len(found)} instances of api in dc1")
        eventually("dc2 has the intentions of dc1", lambda: api(REMOTE, "/config/service-intentions/api"))
        ok(f"linked {took:.1f} s after startup; each site finds the other's services, and dc2 has dc1's intentions")
        self.processes.check_alive()

    def clients_restart_without_servers(self) -> None:
        step("17. All servers are killed, and both clients restart from their stored state")
        show(f"kill -9 {' '.join(MEMBERS)}   # with all their proxies")
        for name in MEMBERS:
            self.processes.kill_tree(name)
        for name in CLIENTS:
            self.start_agent(name, f"-config-dir={self.directory / name}.d")
        _, took = eventually("web reaches both api instances", self.both_seen)
        show(f"GET http://{HOSTS['c1']}:9090/call")
        answer(get(f"http://{HOSTS['c1']}:9090/call")[1])
        found = resolve("api.service.consul", at="c2")
        check(len(found) == 2, f"A records of api: {found}")
        hours = api("c1", "/agent/offline")["Mesh"]["RemainingSeconds"] // 3600
        ok(f"DNS and the mesh work {took:.1f} s after the restart, and can go on without servers for {hours} hours")
        for name in SERVERS:
            self.start_agent(name, "-server", "-bootstrap-expect=3")
        _, took = eventually("every key is readable", lambda: self.check_keys("c1", "", quiet=True))
        ok(f"the servers are back after {took:.1f} s, with all {len(self.acknowledged)} keys")

    # -- parts of the story ---------------------------------------------------------------------------------------

    def start_agent(
        self, name: str, *flags: str, config: str = "cluster.hcl", joins: Sequence[str] = tuple(SERVERS.values())
    ) -> None:
        address = HOSTS[name]
        command = [
            *("agent", *flags, f"-node={name}", f"-bind={address}", f"-client={address}"),
            *(f"-data-dir={self.directory / name}", f"-config-file={self.directory / config}"),
            *(f"-retry-join={server}" for server in joins),
        ]
        self.commands[name] = command
        show(shlex.join(["rostra", *command]).replace(str(self.directory) + "/", ""))
        self.processes.start(name, [ROSTRA, *command])

    def start_application(self, name: str) -> None:
        node, port = APPLICATIONS[name]
        command = ["demo_services.py", name, f"{HOSTS[node]}:{port}"]
        if name == "web":
            command.append(f"{UPSTREAM[0]}:{UPSTREAM[1]}")
        show("python " + shlex.join(command))
        self.processes.start(name, [sys.executable, HERE / command[0], *command[1:]])

    def wait_for_application(self, name: str, url: str) -> None:
        eventually(f"{name} answers", lambda: get(url) == (200, name))

    def leader(self) -> str:
        """Return the leader's address if all running servers agree on it."""
        self.processes.check_alive()
        running = [name for name in SERVERS if name in self.processes._running]
        said = {api(name, "/status/leader") for name in running}
        return said.pop() if len(said) == 1 else ""

    def name_of(self, leader: str) -> str:
        host = leader.rpartition(":")[0]
        return next((name for name, address in HOSTS.items() if address == host), leader)

    def alive(self, at: str) -> set[str]:
        self.processes.check_alive()
        return {m["Name"] for m in api(at, "/agent/members") if m["Status"] == 1}

    def call(self) -> str:
        """Call api from web and return the name of the instance that responded. Raises Failure."""
        status, text = get(f"http://{HOSTS['c1']}:9090/call")
        check(status == 200, f"{status} {text}")
        return text.rpartition(" ")[2]

    def both_seen(self) -> set[str]:
        seen = {self.call() for _ in range(12)}
        return seen if seen == {"api-1", "api-2"} else set()

    def write(self, key: str, value: str) -> bool:
        status, body = http_request("PUT", HOSTS["c1"], 8500, f"/v1/kv/{key}", value.encode(), timeout_s=10)
        check(status == 200 and body.strip() == b"true", f"PUT {key}: {status} {body!r}")
        self.acknowledged[key] = value
        return True

    def check_keys(self, at: str, mode: str, *, quiet: bool = False) -> bool:
        path = f"/kv/demo/?recurse{mode}"
        rows = api(at, path)
        if not quiet:
            show(f"GET http://{HOSTS[at]}:8500/v1{path}")
            answer(f"{len(rows)} keys")
        found = {row["Key"]: base64.b64decode(row["Value"]).decode() for row in rows}
        lost = [key for key, value in self.acknowledged.items() if found.get(key) != value]
        check(not lost, f"{at} lost {len(lost)} acknowledged keys: {lost[:5]}")
        return True

    def tell_how_to_look_around(self) -> None:
        step("The cluster is running. Try these commands in another terminal, and press Ctrl-C here to stop it")
        rostra_ = shlex.quote(str(ROSTRA))
        for line in (
            f"export CONSUL_HTTP_ADDR={HOSTS['c1']}:8500",
            f"{rostra_} members",
            f"{rostra_} catalog services",
            f"{rostra_} kv get -recurse demo/",
            f"{rostra_} intention create -replace -deny web api",
            f"curl http://{HOSTS['c1']}:9090/call",
            f"dig @{HOSTS['c1']} -p 8600 api.service.consul SRV",
            f"{rostra_} catalog services -datacenter=dc2",
            f"ls {self.logs}",
        ):
            answer(line)


def definitions(node: str) -> dict[str, str]:
    """Build the service definition files of one client.

    They name its address because all hosts share one machine here. On real hosts, the default 127.0.0.1 is right.
    """
    found = {}
    for name, (at, port) in APPLICATIONS.items():
        if at != node:
            continue
        service = name.partition("-")[0]
        tags = f'  tags = ["v{name[-1]}"]\n' if service == "api" else ""
        upstream = (
            f"""        upstreams = [
          {{ destination_name = "api", local_bind_address = "{UPSTREAM[0]}", local_bind_port = {UPSTREAM[1]} }}
        ]
"""
            if service == "web"
            else ""
        )
        found[name] = f"""service {{
  name = "{service}"
{tags}  port = {port}
  check {{
    http = "http://{HOSTS[node]}:{port}/health"
    interval = "1s"
    timeout = "1s"
  }}
  connect {{
    sidecar_service {{
      proxy {{
        local_service_address = "{HOSTS[node]}"
{upstream}      }}
    }}
  }}
}}
"""
    return found


class Stream:
    """A connection that is kept open; a thread notes when it ends."""

    def __init__(self, address: tuple[str, int]) -> None:
        self._socket = socket.create_connection(address, timeout=10)
        self._socket.sendall(b"GET /stream HTTP/1.0\r\n\r\n")
        self._file = self._socket.makefile("rb")
        self._ended = threading.Event()
        self._ended_at = 0.0

    def first(self) -> str:
        line = b""
        try:
            while not line.startswith(b"api"):
                line = self._file.readline()
                check(line, "the stream ended before it began")
        except OSError as e:
            raise Failure(f"the stream did not begin: {e}") from e
        threading.Thread(target=self._drain, daemon=True).start()
        return line.decode().strip()

    def _drain(self) -> None:
        try:
            while self._file.readline():
                pass
        except OSError, ValueError:
            pass
        self._ended_at = time.monotonic()
        self._ended.set()

    def ended_at(self, *, within_s: float) -> float | None:
        """Return the monotonic time at which the connection closed, or None if it is still open after `within_s`."""
        return self._ended_at if self._ended.wait(within_s) else None

    def close(self) -> None:
        try:
            self._socket.shutdown(socket.SHUT_RDWR)
        except OSError:
            pass
        self._socket.close()


def check_prerequisites() -> None:
    if not sys.platform.startswith("linux"):
        raise Failure("the demo simulates six hosts on 127.0.10.1 to .6, which needs Linux")
    if not ROSTRA.exists():
        raise Failure(f"{ROSTRA} does not exist: run `make demo`, which installs it, or set ROSTRA_BIN")
    if os.environ.get("ROSTRA_REQUIRE_ENVOY") and (why := unusable(find_envoy())):
        raise Failure(f"ROSTRA_REQUIRE_ENVOY is set, but {why}")
    wanted = [(host, port) for host in HOSTS.values() for port in (8300, 8301, 8500, 8600)]
    wanted += [(HOSTS[node], port) for node, port in APPLICATIONS.values()] + [UPSTREAM]
    for host, port in wanted:
        with socket.socket() as probe:
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            try:
                probe.bind((host, port))
            except OSError as e:
                raise Failure(f"{host}:{port} is unavailable: {e.strerror}. Is another demo running?") from e


def interrupt(number: int, frame: object) -> None:
    raise KeyboardInterrupt


def main() -> int:
    for number in (signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, interrupt)
    began = time.monotonic()
    directory = Path(tempfile.mkdtemp(prefix="rostra-demo-"))
    demo: Demo | None = None
    status = 1
    try:
        check_prerequisites()
        demo = Demo(directory)
        demo.play()
        status = 0
        if os.environ.get("KEEP"):
            demo.tell_how_to_look_around()
            while True:
                signal.pause()
    except Failure as e:
        print(f"\n{paint('31', 'FAILED')} at “{present_step()}”: {e}", file=sys.stderr, flush=True)
    except KeyboardInterrupt:
        print("\ninterrupted", flush=True)
        status = 0 if status == 0 else 130
    finally:
        for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
            signal.signal(number, signal.SIG_IGN)  # what follows takes seconds and must be finished
        if demo is not None:
            took, stubborn = demo.processes.stop_all()
            print(f"\nall processes stopped within {took:.1f} s", flush=True)
            if stubborn:
                print(f"{paint('31', 'FAILED')}: {stubborn} of them had to be killed", file=sys.stderr)
                status = 1
    if status == 1 and demo is not None:
        print(f"logs and data: {directory}", file=sys.stderr)
    else:
        shutil.rmtree(directory, ignore_errors=True)
    if status == 0:
        print(f"{paint('32', 'The demo is complete')}: {time.monotonic() - began:.0f} s")
    return status


if __name__ == "__main__":
    sys.exit(main())
