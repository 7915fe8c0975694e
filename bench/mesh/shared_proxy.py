"""Compare a service's speed in a proxy shared by 20 services with its speed in its own proxy.

    python -m bench.mesh.shared_proxy [--runs 3] [--dur 2]

Two clusters of two hosts, one with `proxy { shared = true }`, are measured alternately. In each, `caller` on one host
calls nginx and iperf3 on the other. Needs nginx, wrk and iperf3. Exits with 1 if a target is missed.
"""

import sys
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial

from bench.mesh.proxy import applications, free_port, iperf, stop_all, wrk
from bench.processes import Fleet, Node, Verdicts, eventually, guarded, median, parser, spread

SHARED = 20
BAR = 0.95


def register(node: Node, name: str, port: int, **proxy: object) -> None:
    sidecar = {"Checks": [{"Name": "up", "TTL": "1h", "Status": "passing"}], "Port": free_port(), "Proxy": proxy}
    node.put("/v1/agent/service/register", {"Name": name, "Port": port, "Connect": {"SidecarService": sidecar}})


def entries(fleet: Fleet, ports: tuple[int, int], is_shared: bool) -> tuple[int, int]:
    """Return the caller's upstream addresses for the two applications."""
    here = fleet["c1"]
    there = fleet["s1"]
    found = (free_port(), free_port())
    for name, port in zip(("web", "bulk"), ports):
        register(there, name, port)
    upstreams = [{"DestinationName": name, "LocalBindPort": port} for name, port in zip(("web", "bulk"), found)]
    register(here, "caller", 9, Upstreams=upstreams)
    for node, count in ((here, 1), (there, 2)):
        wanted = SHARED if is_shared else count
        for n in range(count, wanted):
            register(node, f"idle-{n}", 9)
        eventually("all proxies", 60, lambda node=node, n=wanted: node.log.read_text().count("proxy: ready") == n)
    return found


def main() -> int:
    arguments = parser(__doc__)
    arguments.add_argument("--runs", type=int, default=3)
    arguments.add_argument("--dur", type=int, default=2)
    options = arguments.parse_args()
    verdicts = Verdicts("A shared proxy's share of what a proxy of its own does")
    measures: dict[str, Callable[[int, int], dict[str, float]]] = {
        "HTTP, 64 connections": lambda web, _: wrk(web, 64, options.dur),
        "new connections": lambda web, _: wrk(web, 16, options.dur, close=True),
        "bulk": lambda _, bulk: iperf(bulk, 1, options.dur),
    }
    fleet = partial(Fleet, servers=1, keep=options.keep, prefix=options.network)
    with ExitStack() as stack:
        own = stack.enter_context(fleet(extra={"proxy": {"shared": False}}))
        shared = stack.enter_context(fleet(first=11, extra={"proxy": {"shared": True}}))
        stack.callback(stop_all)
        ports = applications(own.directory)
        both = entries(own, ports, False), entries(shared, ports, True)
        for web, _ in both:
            eventually("nginx through the proxies", 30, lambda web=web: wrk(web, 1, 1)["value"])
        for name, measure in measures.items():
            runs = [[measure(*entry)["value"] for entry in both] for _ in range(options.runs)]
            shares = [of_shared / of_own for of_own, of_shared in runs if of_own]
            is_met = bool(shares) and median(shares) >= BAR
            verdicts.add(f"{name} ({spread(shares)})", f"{median(shares):.2f}", f"≥ {BAR}", is_met)
    return verdicts.finish()


if __name__ == "__main__":
    sys.exit(guarded(main, within_s=600))
