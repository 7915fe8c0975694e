"""Measure requests between two datacenters that are 40 ms apart, with Rostra and then with Consul.

    python -m bench.agent.datacenters [--only rostra|consul]

dc1 is the primary, with one server. dc2 follows it, with three servers, whose agents take the requests. Both programs
get the same configuration files, with ACLs. Each host is a network namespace. It needs root, `vde-switch`,
`vde-wirefilter`, and ROSTRA_CONSUL_BIN. Exits with 1 if a target is missed.
"""

import argparse
import asyncio
import json
import os
import random
import resource
import socket
import statistics
import sys
import time
from collections.abc import Awaitable, Callable, Sequence

from dnslib import DNSRecord

from bench.processes import Verdicts
from tests.support.isolation import INSIDE, enter_namespaces, prepare_namespace
from tests.support.nodes import HTTP
from tests.support.processes import ROSTRA, Processes, eventually
from tests.torture.clients import Connection
from tests.torture.hosts import Host
from tests.torture.wan import Site, Wan, missing_tools

HOSTS = {"dc1": ["dc1-s1"], "dc2": ["dc2-s1", "dc2-s2", "dc2-s3"]}
ROUND_TRIP_MS = 40
INSTANCES = 10
SAMPLES = 100
TOKENS = 30
WATCHERS = 1000
CHANGES = 20
DNS = 8600
#: Two machines' results must differ by more than this factor to count.
NOISE = 1.15
#: The time that one change of the service may take to reach all watchers, in seconds.
CHANGE_S = 30.0


async def register(primary: Connection, n: int, version: int = 0) -> None:
    service = {"Service": "web", "Port": 8080, "Meta": {"version": str(version)}}
    body = json.dumps({"Node": f"web-{n}", "Address": f"192.0.2.{n + 1}", "Service": service}).encode()
    assert (await primary.ask("PUT", "/v1/catalog/register", body, timeout_s=10)).status == 200


async def median_ms(
    measured: Callable[[], Awaitable[object]], before: Callable[[int], Awaitable[object]] | None = None
) -> float:
    """Return the median duration of `measured`. `before(n)` runs before each sample, and is not measured."""
    samples = []
    for n in range(SAMPLES):
        if before is not None:
            await before(n)
        began = time.perf_counter()
        await measured()
        samples.append(time.perf_counter() - began)
    return statistics.median(samples) * 1000


async def connect(wan: Wan, here: Host, there: Host, port: int) -> socket.socket:
    made = wan.socket_of(here.name)
    made.setblocking(False)
    await asyncio.get_running_loop().sock_connect(made, (there.address, port))
    return made


async def reads(wan: Wan, primary: Connection, far: Host, near: Host) -> dict[str, float]:
    """Measure the network's round trip, remote HTTP reads, and a remote DNS name."""
    remote = Connection(near, "dc1")
    loop = asyncio.get_running_loop()

    async def handshake() -> None:
        (await connect(wan, near, far, HTTP)).close()

    async def read() -> None:
        answer = await remote.ask("GET", "/v1/health/service/web", timeout_s=10)
        assert len(json.loads(answer.body)) == INSTANCES, answer.text

    async def resolve() -> None:
        await loop.sock_sendall(dns, len(query).to_bytes(2, "big") + query)
        assert len(DNSRecord.parse((await loop.sock_recv(dns, 65536))[2:]).rr) == INSTANCES

    found = {
        "round trip, ms": await median_ms(handshake),
        "remote read, ms": await median_ms(read),
        "remote read after a change, ms": await median_ms(read, lambda n: register(primary, 0, n + 1)),
    }
    query = DNSRecord.question("web.service.dc1.consul").pack()
    with await connect(wan, near, near, DNS) as dns:
        await resolve()
        return found | {"remote DNS name, ms": await median_ms(resolve)}


async def new_tokens(primary: Connection, near: Host) -> dict[str, float]:
    """Measure the time from the request that creates a token at the primary until the token works at the secondary."""
    secondary = Connection(near)
    samples = []
    rng = random.Random(0)
    for _ in range(TOKENS):
        await asyncio.sleep(rng.uniform(1.0, 1.5))  # Consul replicates at most once a second
        began = time.perf_counter()
        secret = json.loads((await primary.ask("PUT", "/v1/acl/token", b"{}", timeout_s=10)).body)["SecretID"]
        while (await secondary.ask("GET", f"/v1/acl/token/self?token={secret}", timeout_s=10)).status != 200:
            assert time.perf_counter() - began < 30, "the token does not work at the secondary"
            await asyncio.sleep(0.005)
        samples.append(time.perf_counter() - began)
    return {"new token works, ms": statistics.median(samples) * 1000}


async def watch_bytes(wan: Wan, primary: Connection, hosts: Sequence[Host], watchers: int) -> float:
    """Return the link's bytes per change of a service that `watchers` blocking queries follow, less idle traffic."""
    seen = [0] * watchers

    async def watch(n: int) -> None:
        connection = Connection(hosts[n % len(hosts)], "dc1")
        try:
            while True:
                answer = await connection.ask("GET", f"/v1/health/service/web?index={seen[n]}", timeout_s=400)
                assert answer.status == 200, answer.text
                seen[n] = answer.index
        finally:
            connection.close()

    async def all_current() -> None:
        index = (await primary.ask("GET", "/v1/health/service/web", timeout_s=10)).index
        async with asyncio.timeout(CHANGE_S):
            while min(seen) < index:
                await asyncio.sleep(0.05)
        await asyncio.sleep(0.5)  # the watchers send their next requests

    async with asyncio.TaskGroup() as group:
        tasks = [group.create_task(watch(n)) for n in range(watchers)]
        await all_current()
        began = time.monotonic()
        before = wan.bytes_crossed("dc1")
        await asyncio.sleep(10)
        idle_per_s = (wan.bytes_crossed("dc1") - before) / (time.monotonic() - began)
        began = time.monotonic()
        before = wan.bytes_crossed("dc1")
        for n in range(CHANGES):
            await register(primary, 0, 1000 * watchers + n)
            await all_current()
        used = wan.bytes_crossed("dc1") - before - idle_per_s * (time.monotonic() - began)
        for task in tasks:
            task.cancel()
    return used / CHANGES


async def measure(wan: Wan, dc1: Site, dc2: Site) -> dict[str, float]:
    far = dc1.servers[0]
    near = dc2.servers[0]
    primary = Connection(far)
    for n in range(INSTANCES):
        await register(primary, n)
    found = await reads(wan, primary, far, near) | await new_tokens(primary, dc2.leader() or near)
    for watchers in (1, WATCHERS):
        found[f"bytes per change, {watchers} watching"] = await watch_bytes(wan, primary, dc2.servers, watchers)
    return found


def run(program: Sequence[str]) -> dict[str, float]:
    processes = Processes()
    wan = Wan(processes, HOSTS, ROUND_TRIP_MS)
    dc1, dc2 = (Site(processes, wan, name, hosts, HOSTS["dc1"], program) for name, hosts in HOSTS.items())
    try:
        for host in (*dc1.servers, *dc2.servers):
            host.start()
        for host in dc2.servers:
            eventually("the sites are linked", lambda host=host: host.get("/v1/catalog/nodes?dc=dc1"), 120, 0.5)
        leader = eventually("dc2 has a leader", dc2.leader, 60, 0.5)
        eventually("dc2 follows", lambda: leader.get("/v1/acl/replication")["ReplicatedTokenIndex"], 120, 0.5)
        return asyncio.run(measure(wan, dc1, dc2))
    except Exception:
        for host in (*dc1.servers, *dc2.servers):
            print(f"-- {host.name}", *host.said().splitlines()[-10:], sep="\n")
        raise
    finally:
        dc1.close()
        dc2.close()
        wan.close()
        processes.close()


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__.split("\n\n")[0])
    parser.add_argument("--only", choices=("rostra", "consul"))
    only = parser.parse_args().only
    consul = os.environ.get("ROSTRA_CONSUL_BIN", "")
    if INSIDE not in os.environ:
        missing = "" if consul or only == "rostra" else "set ROSTRA_CONSUL_BIN"
        print(f"cannot run: {missing or missing_tools() or enter_namespaces('bench.agent.datacenters')}")
        return 2
    prepare_namespace()
    resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
    results = {name: run(argv) for name, argv in (("rostra", ROSTRA), ("consul", [consul])) if only in (None, name)}
    print(f"{'':36}" + "".join(f"{name:>14}" for name in results))
    for row in next(iter(results.values())):
        print(f"{row:36}" + "".join(f"{found[row]:14,.1f}" for found in results.values()))
    if only:
        return 0
    ours = results["rostra"]
    theirs = results["consul"]
    verdicts = Verdicts("Two datacenters")
    round_trip_ms = ours["round trip, ms"]
    slowest_ms = max(ours["remote read, ms"], ours["remote read after a change, ms"])
    verdicts.most("a remote read", slowest_ms / round_trip_ms, 1.5, "round trips")
    verdicts.most("a remote DNS name in use", ours["remote DNS name, ms"] / round_trip_ms, 0.1, "round trips")
    verdicts.most("a new token", ours["new token works, ms"] / theirs["new token works, ms"], NOISE, "× Consul")
    return verdicts.finish()


if __name__ == "__main__":
    sys.exit(main())
