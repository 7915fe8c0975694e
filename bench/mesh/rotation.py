"""Check that a rotation of the mesh root fails no handshake, under load, a partition and killed processes.

    python -m bench.mesh.rotation [--rate 500] [--open 64]

Three servers and two client agents each run in a network namespace. `web` and `api` run on both clients, behind proxies
with a separate supervisor. nft cuts c2 off from the servers while its proxies keep carrying traffic, and a third proxy
on c1 is stopped. The leader, another server and c1's agent are killed while the new root is distributed, and again once
it signs. Needs root. Exits with 1 if a target is missed.
"""

import signal
import socket
import subprocess
import sys
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from typing import Any

from bench.mesh.deny import UPSTREAM, reach
from bench.mesh.policy import echo, register
from bench.processes import ENVIRONMENT, ROSTRA, Failure, Fleet, Node, Verdicts, eventually, guarded, parser
from bench.raft.failover import HEAL
from tests.support.isolation import in_namespace, inside, require_namespaces
from tests.support.network import NETWORK, Network
from tests.support.processes import descendants, send

SERVERS = f"{NETWORK}11-{NETWORK}13"
CUT = f"table inet rsb {{ chain in {{ type filter hook input priority -10; ip saddr {SERVERS} drop; }}; "
CUT += f"chain out {{ type filter hook output priority -10; ip daddr {SERVERS} drop; }}; }}"
CALLERS = 16
#: A proxy's log lines for a failed connection. It retries another instance, so the caller may not notice.
FAILURES = ("handshake failed", "endpoint failed", "no endpoint", "connection denied")


class Load:
    """A client that opens connections at a steady rate, catching up when late, and verifies each with an echo."""

    def __init__(self, hosts: list[Node], rate: int) -> None:
        self._ended = threading.Event()
        self._began = time.monotonic()
        self._every_s = CALLERS / rate
        self._pool = ThreadPoolExecutor(CALLERS)
        callers = [(hosts[n % len(hosts)], n / rate) for n in range(CALLERS)]
        self._calls = [
            self._pool.submit(in_namespace, host.namespace, partial(self._call, host, after_s))
            for host, after_s in callers
        ]

    def _call(self, host: Node, after_s: float) -> Counter[str]:
        counted = Counter[str]()
        while not self._ended.wait(self._began + after_s + counted.total() * self._every_s - time.monotonic()):
            try:
                reach(host.address).close()
                counted["ok"] += 1
            except OSError as error:
                counted[str(error)] += 1
        return counted

    def end(self) -> tuple[Counter[str], float]:
        """Stop the load. Return the connections' outcomes and the elapsed seconds."""
        self._ended.set()
        return sum((call.result() for call in self._calls), Counter[str]()), time.monotonic() - self._began


@contextmanager
def proxies_of(host: Node) -> Iterator[int]:
    """Start a node's proxy supervisor and return its PID. The agent finds it at its next start."""
    argv = [*inside(host.namespace), str(ROSTRA), "connect", "proxies", *host.arguments]
    with log_of(host).open("ab") as log, subprocess.Popen(argv, stdout=log, stderr=log, env=ENVIRONMENT) as unit:
        try:
            eventually("the unit of the proxies", 30, lambda: (host.data_dir / "proxies.lock").exists())
            restart(host)
            yield unit.pid
        finally:
            for pid in descendants(unit.pid):
                send(pid, signal.SIGCONT)
            unit.terminate()


def log_of(host: Node) -> Path:
    return host.directory / f"{host.name}-proxies.log"


def failures(hosts: list[Node]) -> Counter[str]:
    lines = [line for host in hosts for line in log_of(host).read_text().splitlines()]
    return Counter(line for line in lines if any(words in line for words in FAILURES))


def restart(node: Node) -> None:
    node.kill()
    node.start()
    eventually(f"{node.name} is back", 60, lambda: node.get("/v1/status/leader"), every_s=0.2)


def kill_some(fleet: Fleet) -> None:
    leader = eventually("one leader", 30, lambda: fleet.leader(fleet.servers))
    for node in (leader, next(one for one in fleet.servers if one is not leader), fleet["c1"]):
        restart(node)


def rotate(fleet: Fleet, network: Network, idle: int, verdicts: Verdicts) -> None:
    def status() -> Any:
        return fleet["s1"].get("/v1/connect/ca/status")

    def behind() -> set[tuple[str, str]]:
        return {(one["Node"], one["Holder"]) for one in status()["Stragglers"]}

    def reached(what: str, look: Callable[[], Any]) -> None:
        eventually(what, 90, look, every_s=0.25)
        verdicts.add(what, f"after {time.monotonic() - began:.0f} s", "", True)

    stopped = ("c1", "idle-sidecar-proxy")
    began = time.monotonic()
    (first,) = status()["Roots"]
    send(idle, signal.SIGSTOP)
    network.nft("c2", CUT)
    fleet["s1"].put("/v1/connect/ca/rotation")
    reached("both stragglers are named, and no others", lambda: behind() == {stopped, ("c2", "")})
    kill_some(fleet)
    reached("so they are after the kills", lambda: behind() == {stopped, ("c2", "")})
    network.nft("c2", HEAL)
    reached("c2 is back, and trusts the new root", lambda: behind() == {stopped})
    verdicts.add("it still waits", step := status()["Step"], "distributing", step == "distributing")
    send(idle, signal.SIGCONT)
    reached("the proxy is back, and the new root signs", lambda: status()["Step"] != "distributing")
    kill_some(fleet)
    reached("all have new leaves", lambda: status()["Step"] == "retiring")
    reached("the former root is dropped", lambda: not fleet["s1"].put("/v1/connect/ca/rotation?step=finish"))
    time.sleep(2)  # traffic under the new root alone
    if first["ID"] in [root["ID"] for root in status()["Roots"]]:
        raise Failure("the first root is still there")


def echoes(connection: socket.socket) -> bool:
    try:
        connection.sendall(b"x")
        return connection.recv(1) == b"x"
    except OSError:
        return False


def main() -> int:
    arguments = parser(__doc__)
    arguments.add_argument("--rate", type=int, default=500, help="new connections a second")
    arguments.add_argument("--open", type=int, default=64, help="connections that stay open")
    options = arguments.parse_args()
    verdicts = Verdicts("Rotation of the mesh's root")
    require_namespaces("bench.mesh.rotation")
    with ExitStack() as stack:
        network = Network(["s1", "s2", "s3", "c1", "c2"])
        fleet = Fleet(clients=2, keep=options.keep, network=network)
        hosts = stack.enter_context(fleet).clients
        unit, _ = (stack.enter_context(proxies_of(host)) for host in hosts)
        for host in hosts:
            serve = partial(in_namespace, host.namespace, partial(echo, [host.address]))
            threading.Thread(target=serve, daemon=True).start()
            upstream = {"DestinationName": "api", "LocalBindAddress": host.address, "LocalBindPort": UPSTREAM}
            register(host, "api")
            eventually("api listens", 30, lambda host=host: "proxy: ready" in log_of(host).read_text())
            register(host, "web", Upstreams=[upstream])
        register(hosts[0], "idle")
        eventually("all proxies", 30, lambda: [log_of(h).read_text().count("proxy: ready") for h in hosts] == [3, 2])
        (idle,) = [pid for pid in descendants(unit) if b"idle-" in Path(f"/proc/{pid}/cmdline").read_bytes()]
        fleet.settle()
        held = [
            stack.enter_context(eventually("api", 30, partial(in_namespace, h.namespace, partial(reach, h.address))))
            for h in hosts * (options.open // 2)
        ]
        before = failures(hosts)
        load = Load(hosts, options.rate)
        try:
            rotate(fleet, network, idle, verdicts)
        finally:
            counted, took_s = load.end()
        rate = counted.total() / took_s
        made = counted.total()
        verdicts.add("new connections a second", f"{rate:.0f}", f"{options.rate}", rate >= 0.99 * options.rate)
        del counted["ok"]
        verdicts.add(f"of {made} new connections failed", f"{dict(counted) or 0}", "0", not counted)
        logged = failures(hosts) - before
        for line in list(logged)[:10]:
            print(line)
        verdicts.add("failures in the proxies' logs", f"{logged.total()}", "0", not logged)
        alive = sum(map(echoes, held))
        verdicts.add("open connections that still work", f"{alive}", f"{len(held)}", alive == len(held))
    return verdicts.finish()


if __name__ == "__main__":
    sys.exit(guarded(main, within_s=400))
