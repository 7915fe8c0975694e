"""Measure how soon proxies apply a policy change, the cost of many entries, and the savings of a shared proxy.

    python -m bench.mesh.policy [--rounds 10] [--open 1000] [--services 5000] [--entries 2000]

The cluster has three servers and three client agents with a shared proxy each; `web` and `api` run on all clients.
Times start when the write is sent. Exits with 1 if a target is missed.
"""

import json
import resource
import selectors
import socket
import subprocess
import sys
import threading
import time
from contextlib import suppress
from pathlib import Path
from typing import Any

from bench.mesh.deny import BACKEND, UPSTREAM, reach, set_intention
from bench.processes import (
    ENVIRONMENT,
    HTTP,
    ROSTRA,
    Failure,
    Fleet,
    Node,
    Verdicts,
    eventually,
    guarded,
    median,
    parser,
    rss_mb,
)

SHARED = 20


def echo(hosts: list[str]) -> None:
    """Run the echo server behind `api` in one thread, because a thousand threads would dominate the measurement."""
    ready = selectors.DefaultSelector()
    for host in hosts:
        ready.register(socket.create_server((host, BACKEND)), selectors.EVENT_READ, "listener")
    while True:
        for key, _ in ready.select():
            sock: Any = key.fileobj
            if key.data:
                ready.register(sock.accept()[0], selectors.EVENT_READ)
                continue
            with suppress(OSError):
                if data := sock.recv(4096):
                    sock.sendall(data)
                    continue
            ready.unregister(sock)
            sock.close()


def register(node: Node, name: str, **proxy: object) -> None:
    check = {"Name": "up", "TTL": "1h", "Status": "passing"}
    sidecar = {"Checks": [check], "Proxy": {"LocalServiceAddress": node.address, **proxy}}
    node.put("/v1/agent/service/register", {"Name": name, "Port": BACKEND, "Connect": {"SidecarService": sidecar}})


def until_reached(host: Node, began: float) -> float:
    eventually("api through the sidecars", 30, lambda: reach(host.address), every_s=0.002).close()
    return (time.monotonic() - began) * 1000


def deny_all(at: Node, hosts: list[Node], count: int) -> tuple[float, float]:
    """Return the milliseconds from a deny until the last connection closes, and from an allow to the first success."""
    held = [eventually("a connection", 30, lambda i=i: reach(hosts[i % len(hosts)].address)) for i in range(count)]
    began = time.monotonic()
    set_intention(at, "deny")
    for connection in held:
        with connection, suppress(ConnectionError):
            connection.settimeout(20)
            connection.recv(1)
    closed_ms = (time.monotonic() - began) * 1000
    time.sleep(0.3)
    began = time.monotonic()
    set_intention(at, "allow")
    return closed_ms, until_reached(hosts[0], began)


def resolve(at: Node, host: Node) -> float:
    """Return the milliseconds from removing a redirect to a missing service until a connection succeeds."""
    at.put("/v1/config", {"Kind": "service-resolver", "Name": "api", "Redirect": {"Service": "nowhere"}})
    time.sleep(0.5)
    with suppress(OSError), reach(host.address):
        raise Failure("the redirect is not obeyed")
    began = time.monotonic()
    at.put("/v1/config", {"Kind": "service-resolver", "Name": "api"})
    return until_reached(host, began)


def fill(at: Node, services: int, entries: int) -> None:
    for first in range(0, services, 50):
        node = f"far-{first}"
        sets = [{"Service": {"Verb": "set", "Node": node, "Service": {"Service": f"s{first + n}"}}} for n in range(50)]
        at.put("/v1/txn", [{"Node": {"Verb": "set", "Node": {"Node": node, "Address": "10.0.0.1"}}}, *sets])
    for first in range(0, entries, 100):
        resolvers = [
            {"Kind": "service-resolver", "Name": f"s{n}", "Failover": {"*": {"Service": f"s{n + entries}"}}}
            for n in range(first, first + 100)
        ]
        at.put("/v1/config/apply", {"Write": resolvers})


def plan_s(at: Node, directory: Path, services: int) -> float:
    """Time an intention plan in which each service has three sources, and the file denies one of them."""

    def intentions(n: int, last: str) -> dict[str, object]:
        sources = [{"Name": f"s{n + i}", "Action": action} for i, action in enumerate(("allow", "allow", last), 1)]
        return {"Kind": "service-intentions", "Name": f"s{n}", "Sources": sources}

    directory.mkdir()
    for first in range(0, services, 100):
        at.put("/v1/config/apply", {"Write": [intentions(n, "allow") for n in range(first, first + 100)]})
    for n in range(services):
        (directory / f"{n}.json").write_text(json.dumps(intentions(n, "deny")))
    began = time.monotonic()
    argv = [str(ROSTRA), "intention", "plan", f"-http-addr={at.address}:{HTTP}", str(directory)]
    done = subprocess.run(argv, env=ENVIRONMENT, capture_output=True, text=True, check=False)
    if done.stdout.count("newly-denied") != services:
        raise Failure(f"the plan is another one: {done.stdout[:200]} {done.stderr}")
    return time.monotonic() - began


def main() -> int:
    arguments = parser(__doc__)
    for name, default in (("rounds", 10), ("open", 1000), ("services", 5000), ("entries", 2000)):
        arguments.add_argument(f"--{name}", type=int, default=default)
    options = arguments.parse_args()
    verdicts = Verdicts("Mesh policy")
    resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)

    def longest(what: str, took_ms: Any, bar_ms: int) -> None:
        verdicts.most(f"{what}, longest (median {median(took_ms):.0f} ms)", max(took_ms), bar_ms, "ms", digits=0)

    with Fleet(clients=3, keep=options.keep, prefix=options.network, extra={"proxy": {"shared": True}}) as fleet:
        at = fleet["s1"]
        hosts = [fleet[name] for name in ("c1", "c2", "c3")]
        threading.Thread(target=echo, args=([host.address for host in hosts],), daemon=True).start()
        for host in hosts:
            upstream = {"DestinationName": "api", "LocalBindAddress": host.address, "LocalBindPort": UPSTREAM}
            register(host, "api")
            register(host, "web", Upstreams=[upstream])
        for n in range(SHARED - 2):
            register(hosts[0], f"idle-{n}")
        eventually("all proxies are ready", 30, lambda: hosts[0].log.read_text().count("proxy: ready") == SHARED)
        (proxy,) = [pid for pid in hosts[0].tree() if b"-shared" in Path(f"/proc/{pid}/cmdline").read_bytes()]
        verdicts.most(f"one proxy for {SHARED} services", rss_mb(proxy), 45, "MB", digits=0)
        closed, allowed = zip(*(deny_all(at, hosts, options.open) for _ in range(options.rounds)))
        longest(f"deny to the end of {options.open} connections", closed, 500)
        longest("allow to the first success", allowed, 200)
        fill(at, options.services, options.entries)
        time.sleep(1)
        took = [resolve(at, hosts[0]) for _ in range(options.rounds)]
        longest(f"one of {options.entries} resolvers to the first connection", took, 100)
        verdicts.most(f"plan of {options.services} services", plan_s(at, fleet.directory / "mesh", options.services), 5)
    return verdicts.finish()


if __name__ == "__main__":
    sys.exit(guarded(main, within_s=600))
