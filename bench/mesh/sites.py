"""Count the calls that fail while the mesh loses its local instances, a gateway, and then a whole site.

    python -m bench.mesh.sites [--rate 200] [--phase 20]

Three datacenters are 40 ms apart, and accept connections only on their mesh gateways' port. Each has a server and a
client agent in network namespaces, with a gateway on both. `web` (HTTP, Envoy) and `echo` (TCP, the built-in proxy) run
at every site, and their caller in dc1. Apart from the gateway mode and `NearestSites`, all settings are the defaults.
While the calls go to another site, every site also rotates its mesh root. It needs root, `vde-switch` and
`vde-wirefilter`. Exits with 1 if a target is missed.
"""

import argparse
import asyncio
import json
import os
import signal
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Callable
from pathlib import Path

from bench.mesh.site_load import ECHO, ECHO_UPSTREAM, WEB, WEB_UPSTREAM, Callers
from bench.processes import Verdicts
from tests.support.isolation import INSIDE, enter, enter_namespaces, prepare_namespace
from tests.support.processes import REPO, Process, Processes, command_line, eventually, send
from tests.torture.hosts import Host
from tests.torture.wan import PRIMARY, Site, Wan, missing_tools

HOSTS = {name: [f"{name}-s1", f"{name}-c1"] for name in ("dc1", "dc2", "dc3")}
GATEWAY_PORT = 8443
ROUND_TRIP_MS = 40
CONNECTIONS_PER_S = 10
LONG_CONNECTIONS = 10
ROTATION = "every site rotates its root"
GATEWAY = "one of two gateways is killed"
ENTRIES = (
    {"Kind": "proxy-defaults", "Name": "global", "MeshGateway": {"Mode": "local"}},
    {"Kind": "service-defaults", "Name": "web", "Protocol": "http"},
    *(
        entry | {"Name": name}
        for name in ("web", "echo")
        for entry in (
            {"Kind": "service-resolver", "Failover": {"*": {"NearestSites": True}}},
            {"Kind": "service-intentions", "Sources": [{"Name": "caller", "Action": "allow"}]},
        )
    ),
)


class MeshSite(Site):
    """A site whose links and calls all pass through its gateways."""

    apps: Process

    def config(self, host: Host) -> dict[str, object]:
        config = super().config(host) | {"connect": {"enabled": True}}
        services: list[dict[str, object]] = [{"kind": "mesh-gateway", "name": "mesh-gateway", "port": GATEWAY_PORT}]
        if host.is_server:
            gateways = [f"{self.network.addresses[name]}:{GATEWAY_PORT}" for name in HOSTS[PRIMARY]]
            config |= {"retry_join_wan": [], "primary_gateways": gateways if self.name != PRIMARY else []}
            config["connect"] |= {"enable_mesh_gateway_wan_federation": True}
            return config | {"services": services}
        for name, port in (("web", WEB), ("echo", ECHO)):
            check = {"tcp": f"127.0.0.1:{port}", "interval": "10s"}
            services.append({"name": name, "port": port, "check": check, "connect": {"sidecar_service": {}}})
        if self.name == PRIMARY:
            upstreams = [
                {"destination_name": name, "local_bind_port": port}
                for name, port in (("web", WEB_UPSTREAM), ("echo", ECHO_UPSTREAM))
            ]
            services.append({"name": "caller", "connect": {"sidecar_service": {"proxy": {"upstreams": upstreams}}}})
        return config | {"services": services}

    def start_apps(self) -> None:
        argv = [sys.executable, "-m", "bench.mesh.site_load", self.name]
        namespace = self.clients[0].name
        self.apps = self.processes.start(argv, cwd=REPO, preexec_fn=lambda: enter(self.network.fd(namespace)))

    def put(self, path: str, body: object = None) -> bool:
        answer = self.servers[0].ask("PUT", path, json.dumps(body).encode() if body else None)
        assert answer.status == 200, f"{path} at {self.name}: {answer.text}"
        return True

    def rotate_root(self) -> None:
        """Rotate the mesh root, and return once every leaf is from the new one and the old one is dropped."""
        before = self.servers[0].get("/v1/connect/ca/roots")["ActiveRootID"]
        self.put("/v1/connect/ca/rotation")
        self._wait(
            "signs with a new root", lambda: self.servers[0].get("/v1/connect/ca/roots")["ActiveRootID"] != before
        )
        self._wait("drops the old root", lambda: self.put("/v1/connect/ca/rotation?step=finish"))

    def _wait(self, what: str, condition: Callable[[], object]) -> None:
        eventually(f"{self.name} {what}", condition, 180, 0.5)

    def kill_gateway(self) -> None:
        """Kill the gateway on the server's host, which is the only proxy there. The agent starts it again."""
        host = self.servers[0]
        pids = eventually("a gateway runs", lambda: [p for p in host.tree() if "connect_proxy" in command_line(p)])
        for pid in pids:
            send(pid, signal.SIGKILL)

    def lose_power(self) -> None:
        for name in self.hosts:
            self.network.unplug(name)
        self.apps.kill_tree()
        self.close()


def prepare(sites: dict[str, MeshSite]) -> None:
    for site in sites.values():
        site.start_apps()
        for host in site.hosts.values():
            host.start()
    for entry in ENTRIES:
        eventually("the primary takes entries", lambda entry=entry: sites[PRIMARY].put("/v1/config", entry), 120, 0.5)

    def is_healthy(name: str) -> bool:
        counts = {"connect/web": 1, "connect/echo": 1, "service/mesh-gateway": 2}
        asked = sites[PRIMARY].servers[0]
        return all(len(asked.get(f"/v1/health/{path}?passing&dc={name}")) == n for path, n in counts.items())

    for name in sites:
        eventually(f"{name} is linked and healthy", lambda name=name: is_healthy(name), 240, 0.5)


async def scenario(sites: dict[str, MeshSite], callers: Callers, rate: int, phase_s: float) -> float:
    """Run the phases. Return how long the requests took to return home."""

    async def phase(name: str, *faults: Callable[[], object]) -> None:
        print(f"  {name}", flush=True)
        if faults:  # calls that are under way at the fault belong neither to it nor to the previous phase
            callers.phase = "the last second before a fault"
            await asyncio.sleep(1)
        callers.phase = name
        await asyncio.gather(*map(asyncio.to_thread, faults))
        await asyncio.sleep(phase_s)

    async with asyncio.timeout(120):
        while (await callers.request(), await callers.connect()) != (PRIMARY, PRIMARY):
            await asyncio.sleep(0.5)
    await asyncio.sleep(5)  # the proxies get the other sites' endpoints
    callers.phase = "all is well"
    load = asyncio.create_task(callers.run(rate, CONNECTIONS_PER_S, LONG_CONNECTIONS))
    try:
        await phase("all is well")
        await phase("the local instances are killed", sites[PRIMARY].apps.kill_tree)
        await phase(ROTATION, *(site.rotate_root for site in sites.values()))
        await phase(GATEWAY, sites[callers.last_site].kill_gateway, sites[PRIMARY].kill_gateway)
        await phase("the site in use loses power", sites[callers.last_site].lose_power)
        began = time.monotonic()
        callers.phase = "the local instances return"
        sites[PRIMARY].start_apps()
        while callers.last_site != PRIMARY and time.monotonic() - began < 120:
            await asyncio.sleep(0.1)
        home_s = time.monotonic() - began
        await phase(callers.phase)
        return home_s
    finally:
        callers.is_ending = True
        await load


def failures(counts: Counter[str]) -> int:
    return sum(n for outcome, n in counts.items() if outcome.startswith("failed"))


def report(callers: Callers, home_s: float, failed_handshakes: int) -> int:
    for phase, requests in callers.requests.items():
        print(f"{phase}\n  requests     {dict(requests)}\n  connections  {dict(callers.connections[phase])}")
        print(f"  slowest {callers.slowest_s[phase]:.1f} s; long connections ended: {callers.broken[phase]}")
    verdicts = Verdicts("The mesh across three sites")
    requests = sum(callers.requests.values(), Counter())
    connections = sum(callers.connections.values(), Counter())
    verdicts.most(
        f"failed of {requests.total()} requests", 100 * failures(requests) / requests.total(), 0.1, "%", digits=3
    )
    verdicts.add(f"failed of {connections.total()} new TCP connections", str(failures(connections)))
    verdicts.most("requests return home after", home_s, 60)
    verdicts.most("new connections failed by a killed gateway", failures(callers.connections[GATEWAY]), 0, "", digits=0)
    in_rotation = failures(callers.requests[ROTATION] + callers.connections[ROTATION]) + callers.broken[ROTATION]
    verdicts.most("calls failed by the rotations", in_rotation, 0, "", digits=0)
    verdicts.most("logged certificate errors", failed_handshakes, 0, "", digits=0)
    return verdicts.finish()


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__.split("\n\n")[0])
    parser.add_argument("--rate", type=int, default=200, help="HTTP requests a second")
    parser.add_argument("--phase", type=float, default=20.0, help="seconds after each fault")
    options = parser.parse_args()
    if INSIDE not in os.environ:
        print(f"cannot run: {missing_tools() or enter_namespaces('bench.mesh.sites')}")
        return 2
    prepare_namespace()
    processes = Processes()
    wan = Wan(processes, HOSTS, ROUND_TRIP_MS)
    sites = {name: MeshSite(processes, wan, name, hosts, ()) for name, hosts in HOSTS.items()}
    hosts = [host for site in sites.values() for host in site.hosts.values()]
    callers = Callers(lambda: wan.socket_of(HOSTS[PRIMARY][1]))
    status = 1
    try:
        for name in sites:
            wan.refuse_inbound(name, except_port=GATEWAY_PORT)
        prepare(sites)
        home_s = asyncio.run(scenario(sites, callers, options.rate, options.phase))
        lines = (line.lower() for host in hosts for line in host.said().splitlines())
        status = report(callers, home_s, sum("handshake failed" in line and "cert" in line for line in lines))
    finally:
        if status:
            kept = Path(tempfile.mkdtemp(prefix="rostra-sites-"))
            for host in hosts:
                (kept / f"{host.name}.log").write_text(host.said())
            print(f"logs kept in {kept}")
        for site in sites.values():
            site.close()
        wan.close()
        processes.close()
    return status


if __name__ == "__main__":
    sys.exit(main())
