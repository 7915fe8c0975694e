"""Measure the cost of the flow log to proxies, agents and disks, and the time of a query to 200 hosts.

    python -m bench.mesh.flows [--turns 5] [speed agent fleet sizes]

The cluster has three servers; host c1 has a flow log and c2 has none. Needs Envoy, nginx, wrk and iperf3. Exits with 1
if a target is missed.
"""

import asyncio
import json
import random
import subprocess
import sys
import tempfile
import time
import tracemalloc
from collections.abc import Iterator
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Any

import psutil

from bench.mesh.proxy import free_port, iperf, wrk
from bench.mesh.traffic import NGINX, register
from bench.processes import Fleet, Verdicts, eventually, guarded, median, parser, rss_mb, spread
from rostra.agent.cluster.connection.dialed import ServerAddress
from rostra.agent.cluster.connection.server_link import ServerLink
from rostra.agent.proxies.flows.collector import packed
from rostra.agent.proxies.flows.flow_log import FlowLog
from rostra.connect_proxy.flows import Flows
from rostra.connect_proxy.loop import Loop
from rostra.connect_proxy.session import Edge
from rostra.mesh import replay
from rostra.mesh.flows import DAY, Counts, Flow, FlowQuery
from rostra.runtime.concurrency.tasks import Tasks
from rostra.runtime.observability import log
from rostra.runtime.tls.contexts import client_context
from rostra.runtime.tls.identity import NodeIdentity
from rostra.runtime.tls.peer import peer_key_hash
from rostra.runtime.tls.secret import parse_secrets
from rostra.wire.transport.frames import unpack

#: The address of each application through the mesh, by host and kind.
Ports = dict[tuple[str, str], int]


def mesh(fleet: Fleet, ends: ExitStack) -> Ports:
    pages = free_port()
    bulk = free_port()
    ports = {}
    (fleet.directory / "nginx.conf").write_text(NGINX.format(f"server {{ listen 127.0.0.1:{pages}; return 200 x; }}"))
    for argv in (f"nginx -p {fleet.directory} -c nginx.conf -e stderr", f"iperf3 -s -B 127.0.0.1 -p {bulk}"):
        ends.callback(ends.enter_context(subprocess.Popen(argv.split(), stdout=subprocess.DEVNULL)).terminate)
    for host in fleet.clients:
        host.put("/v1/config", {"Kind": "service-defaults", "Name": f"http-{host.name}", "Protocol": "http"})
        upstreams = []
        for kind, port in (("http", pages), ("tcp", pages), ("bulk", bulk)):
            register(host, f"{kind}-{host.name}", port, LocalServiceAddress="127.0.0.1")
            ports[host.name, kind] = free_port()
            upstreams.append({"DestinationName": f"{kind}-{host.name}", "LocalBindPort": ports[host.name, kind]})
        register(host, "web", 0, Upstreams=upstreams)
    for port in (port for (_, kind), port in ports.items() if kind != "bulk"):
        curl = ["curl", "-sfo", "/dev/null", f"127.0.0.1:{port}"]
        eventually("the mesh answers", 90, lambda curl=curl: not subprocess.call(curl), every_s=0.3)
    return ports


def speed(ports: Ports, verdicts: Verdicts, turns: int) -> None:
    for title, kind, load, bar in (
        ("built-in, bulk", "bulk", partial(iperf, streams=1), 0.97),
        ("built-in, 64 connections", "tcp", partial(wrk, connections=64), 0.97),
        ("built-in, new connections", "tcp", partial(wrk, connections=8, close=True), 0.97),
        ("Envoy, 64 connections", "http", partial(wrk, connections=64), 0.95),
    ):
        ratios = []
        for turn in range(turns):
            found = {}
            for host in ("c1", "c2")[:: (-1) ** turn]:
                found[host] = load(ports[host, kind], seconds=2)["value"]
                time.sleep(0.3)
            ratios.append(found["c1"] / found["c2"])
        print(f"  {title}: {spread(ratios)}; last {found}", flush=True)
        verdicts.add(f"with : without, {title}", f"{median(ratios):.2f}", f"≥ {bar}", median(ratios) >= bar)


def agent(fleet: Fleet, verdicts: Verdicts) -> None:
    """Feed the agent Envoy's log lines for a minute: 500 callers, and a different path for each request."""
    busy, idle = (psutil.Process(host.tree()[0]) for host in fleet.clients)
    line = "End\t{}\t1\t0\t{}\trequest\tapi\tspiffe://x.consul/ns/default/dc/dc1/svc/s{}\t21000\t200\t-\tGET\t/{}/{}\n"
    busy.cpu_percent(), idle.cpu_percent()
    with open(fleet["c1"].data_dir / "envoy/shared.flows", "w") as pipe:
        began = time.monotonic()
        some = random.randrange
        for half in range(120):
            lines = (line.format(some(9000), some(9000), i, "abcd"[some(4)], some(10**6)) for i in range(500))
            print("".join(lines), end="", file=pipe, flush=True)
            time.sleep(max(0, began + (half + 1) / 2 - time.monotonic()))
    verdicts.most(
        "agent at 1,000 requests a second, more than without", busy.cpu_percent() - idle.cpu_percent(), 1, "%"
    )
    rows = fleet["c1"].get("/v1/connect/flows?destination=api")["Flows"]
    verdicts.most(f"  memory at {len(rows)} edges", rss_mb(busy.pid) - rss_mb(idle.pid), 20, "MB")


def calls(destination: str, sources: int, routes: int) -> Iterator[tuple[Flow, Counts]]:
    for i in range(sources * routes):
        source = f"caller-{i // routes}"
        flow = Flow("destination", source, destination, "http", "2xx", "allowed", f"{source} => {destination}")
        for took_us in (700, 3000, 20_000):
            n = random.randint(1, 500)
            yield flow._replace(method="GET", route=f"/v1/thing{i % routes}/*"), (n, n, 97 * n, 2311 * n, n * took_us)


def fortnight(flow_log: FlowLog, *shape: Any) -> FlowLog:
    for day in range(14, -1, -1):
        flow_log.take(calls(*shape), time.time() - day * DAY)
    return flow_log


async def many(fleet: Fleet, verdicts: Verdicts) -> None:
    """Query many hosts. One process simulates all of them, with real connections and real flow logs."""
    secrets = parse_secrets([json.loads((fleet.directory / "agents.json").read_text())["encrypt"]])
    flow_logs = [fortnight(FlowLog(None, 1 << 30, print), f"api-{i}", 20, 10) for i in range(50)]

    async def host(i: int, context: Any) -> None:
        async def addresses(has_failed: bool) -> list[ServerAddress]:
            return [ServerAddress(host=fleet.servers[i % 3].address, port=8300)]

        about = {"name": f"h{i}", "role": "client", "address": "127.0.0.1"}
        spawn = partial(tasks.start, "session")
        session = ServerLink(
            addresses=addresses, context=lambda: context, about=about.copy, key_of=peer_key_hash, spawn=spawn
        )
        spawn(session.run())
        async for data in session.download("flows.questions", {}):
            number, fields = unpack(data)
            async with one_at_a_time:  # else this process would send no pings for seconds
                told = packed(flow_logs[i % 50].answer(FlowQuery.read(fields), time.time()))
                await asyncio.sleep(0)
            await session.call("flows.answer", told | {"id": number, "now_ms": int(time.time() * 1000)})

    async with Tasks("hosts") as tasks:
        one_at_a_time = asyncio.Lock()
        for i in range(200):
            tasks.start("host", host(i, client_context(NodeIdentity.open(fleet.directory / f"h{i}", f"h{i}", secrets))))
            await asyncio.sleep(0.03)
        await asyncio.sleep(5)
        deny = {"Write": [{"Kind": "service-intentions", "Name": "*", "Sources": [{"Name": "*", "Action": "deny"}]}]}
        began = time.monotonic()
        _, body, _ = await asyncio.to_thread(fleet["s1"].ask, "POST", "/v1/connect/flows/simulate", deny, timeout_s=60)
        took_s = time.monotonic() - began
        told = json.loads(body)
        verdicts.most(f"simulate over {told['Hosts']} hosts, {len(told['Changes'])} changes", took_s, 10)


def sizes(verdicts: Verdicts) -> None:
    flows = Flows(Loop(print), {})
    tracemalloc.start()
    for edge in (Edge(f"caller-{i}", "allowed", f"caller-{i} => api") for i in range(1000)):
        for bucket in range(20):
            flows.counts_of(edge, "ok", bucket)[:] = random.choices(range(10**9), k=5)
    verdicts.most("a proxy with 1,000 pairs of 20 classes", tracemalloc.get_traced_memory()[0] / 2**20, 20, "MB")
    tracemalloc.stop()
    with tempfile.TemporaryDirectory() as directory:
        flow_log = fortnight(FlowLog(Path(directory), 1 << 30, print), "api", 500, 4)
        for minute in range(60):
            flow_log.take(calls("api", 500, 4), time.time() + 60 * minute)
        minute, summed = (max(file.stat().st_size for file in Path(directory).glob(f"{s}-*")) for s in (60, DAY))
        verdicts.add(
            "14 days of 2,000 flows in each minute, from one hour", f"{(1441 * minute + 64 * summed) >> 20} MB"
        )
        began = time.monotonic()
        flow_log.answer(FlowQuery(14 * DAY, replay.BY), time.time() + 3540)
        verdicts.add("  reading them", f"{time.monotonic() - began:.2f} s")


def main() -> int:
    arguments = parser(__doc__)
    verdicts = Verdicts("The flow ledger")
    arguments.add_argument("--turns", type=int, default=5)
    arguments.add_argument("parts", nargs="*", default=["speed", "agent", "fleet", "sizes"])
    options = arguments.parse_args()
    log.configure("err")
    fleet = Fleet(clients=2, keep=options.keep, prefix=options.network)
    fleet["c2"].arguments.append("-hcl=proxy { ledger_mb = 0 }")
    with fleet, ExitStack() as ends:
        ports = mesh(fleet, ends)
        if "agent" in options.parts:
            agent(fleet, verdicts)
        if "speed" in options.parts:
            speed(ports, verdicts, options.turns)
        if "fleet" in options.parts:
            asyncio.run(many(fleet, verdicts))
    if "sizes" in options.parts:
        sizes(verdicts)
    return verdicts.finish()


if __name__ == "__main__":
    sys.exit(guarded(main, within_s=900))
