#!/usr/bin/env python3
"""Compare the built-in mesh gateway with a hand-configured Envoy SNI proxy, in alternating turns of one run.

    python -m bench.mesh.gateway [--dur 3] [--turns 5] [--only bulk,c64,c1]

The call is application → sidecar → gateway → sidecar → application, and only the gateway differs. Both gateways have
one worker thread. It needs nginx, iperf3, wrk and Envoy. The exit status is 1 if the built-in gateway has less than
TARGET times Envoy's median throughput.
"""

import argparse
import json
import os
import statistics
import sys
import tempfile
from pathlib import Path
from typing import Any, NamedTuple

from bench.mesh.proxy import applications, cpu_s, free_port, iperf, snapshot, start, stop_all, wait_port, wrk
from rostra.agent.proxies.xds.program import find_envoy
from rostra.agent.proxies.xds.shapes import address, extension, tcp_proxy
from rostra.mesh.server_names import internal_name
from tests.support.mesh_certs import MeshCA
from tests.support.processes import Processes, eventually, processes

TARGET = 0.8
HOST = "127.0.0.1"


class Way(NamedTuple):
    """The caller's local ports that lead through one gateway, by service."""

    pid: int
    entries: dict[str, int]


def builtin(started: Processes, sidecars: dict[str, int], port: int) -> tuple[int, dict[str, str]]:
    """Start an agent that runs a gateway. Return the gateway's pid and each service's server name."""
    agent = started.dev()
    for name, at in sidecars.items():
        service = {"Name": name, "Address": HOST, "Port": at, "Connect": {"Native": True}}
        agent.api.done("/v1/agent/service/register", service)
    agent.api.done("/v1/agent/service/register", {"Kind": "mesh-gateway", "Name": "gw", "Address": HOST, "Port": port})
    eventually("the gateway passes its check", lambda: agent.api.passing("gw"), 60)
    domain = agent.api.get("/v1/connect/ca/roots").json()["TrustDomain"]
    return agent.proxy_pids()[0], {name: internal_name(name, "", "dc1", domain) for name in sidecars}


def envoy(state: Path, sidecars: dict[str, int], names: dict[str, str], port: int) -> int:
    """Start Envoy with a static configuration, and return its pid."""
    chains = [{"filter_chain_match": {"server_names": [names[n]]}, "filters": [tcp_proxy(n, n)]} for n in names]
    inspector = extension("filters.listener.tls_inspector.v3.TlsInspector")
    listener = {"address": address(HOST, port), "listener_filters": [inspector], "filter_chains": chains}
    clusters = []
    for name, at in sidecars.items():
        endpoints = [{"lb_endpoints": [{"endpoint": {"address": address(HOST, at)}}]}]
        clusters.append({"name": name, "load_assignment": {"cluster_name": name, "endpoints": endpoints}})
    file = state / "envoy.json"
    file.write_text(json.dumps({"static_resources": {"listeners": [listener], "clusters": clusters}}))
    flags = ("--concurrency", "1", "--disable-hot-restart", "-l", "warn")
    return start(find_envoy(), "-c", str(file), *flags, log=state / "envoy.log").pid


def set_up(state: Path, started: Processes) -> dict[str, Way]:
    apps = dict(zip(("web", "bulk"), applications(state), strict=True))
    ca = MeshCA()
    sidecars = {name: free_port() for name in apps}
    gateways = {"builtin": free_port(), "envoy": free_port()}
    pid, names = builtin(started, sidecars, gateways["builtin"])
    pids = {"builtin": pid, "envoy": envoy(state, sidecars, names, gateways["envoy"])}
    ways = {way: Way(pids[way], {name: free_port() for name in apps}) for way in gateways}
    upstreams = [(name, entry, gateways[way]) for way in ways for name, entry in ways[way].entries.items()]
    caller: Any = snapshot(ca, "caller", free_port(), 9, upstreams)
    for upstream in caller["Upstreams"]:
        upstream["ServerName"] = names[upstream["Name"]]
    for name, one in {"caller": caller, **{n: snapshot(ca, n, sidecars[n], apps[n], []) for n in apps}}.items():
        (file := state / f"{name}.json").write_text(json.dumps(one))
        flags = (f"-snapshot={file}", "-log-level=warn")
        start(sys.executable, "-P", "-m", "rostra.connect_proxy", *flags, log=state / f"{name}.log")
    for port in (apps["web"], *sidecars.values(), *gateways.values(), ways["envoy"].entries["web"]):
        wait_port(port)
    return ways


def compare(name: str, ways: dict[str, Way], seconds: int, turns: int) -> float:
    """Print one measurement for each gateway, and return the ratio of their medians."""
    values: dict[str, list[float]] = {way: [] for way in ways}
    cpu = dict.fromkeys(ways, 0.0)
    for turn in range(turns):
        for way in sorted(ways, reverse=bool(turn % 2)):
            entries = ways[way].entries
            before = cpu_s(ways[way].pid)
            found = (
                iperf(entries["bulk"], 1, seconds) if name == "bulk" else wrk(entries["web"], int(name[1:]), seconds)
            )
            if found.get("errors") or not found["value"]:
                raise SystemExit(f"{name} through {way} failed: {found}")
            values[way].append(found["value"])
            cpu[way] += cpu_s(ways[way].pid) - before
    for way, those in values.items():
        done = sum(those) * seconds
        cost = f"{cpu[way] / (done / 8):.3f} s per GB" if name == "bulk" else f"{cpu[way] / done * 1e6:.1f} us each"
        rate = f"{statistics.median(those):10.2f} {'Gbit/s' if name == 'bulk' else 'req/s '}"
        print(f"{name:5} {way:8} {rate} ({min(those):.2f} to {max(those):.2f}), gateway CPU {cost}")
    ratio = statistics.median(values["builtin"]) / statistics.median(values["envoy"])
    print(f"{name:5} ratio    {ratio:10.2f} (target {TARGET})", flush=True)
    return ratio


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--dur", type=int, default=3, help="seconds of each turn")
    parser.add_argument("--turns", type=int, default=5)
    parser.add_argument("--only", default="bulk,c64,c1", help="bulk, or cN for requests on N kept connections")
    arguments = parser.parse_args()
    with tempfile.TemporaryDirectory() as directory, processes() as started:
        try:
            ways = set_up(Path(directory), started)
            ratios = [compare(name, ways, arguments.dur, arguments.turns) for name in arguments.only.split(",")]
        finally:
            stop_all()
    print("load", os.getloadavg())
    return int(min(ratios) < TARGET)


if __name__ == "__main__":
    sys.exit(main())
