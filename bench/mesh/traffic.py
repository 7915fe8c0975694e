"""Measure the cost of Rostra's Envoy configuration, how soon Envoy applies a change, and requests lost in a canary.

    python -m bench.mesh.traffic [--turns 9] [speed obey weights canary auto hang many]

The cluster has three servers and three hosts, each with web, api and a proxy supervisor; api on c3 is v2. `speed` and
`many` use their own hosts. Times start when the write is sent. Needs Envoy, nginx and wrk. Exits with 1 if a target is
missed.
"""

import asyncio
import json
import math
import re
import signal
import socket
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from functools import partial
from http.client import HTTPConnection
from typing import Any

import aiohttp
import psutil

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
from rostra.agent.proxies.xds.program import find_envoy
from rostra.agent.proxies.xds.shapes import address, extension
from tests.support.processes import descendants

GOOD = 9001
FAILING = 9002
HANGING = 9003
UPSTREAM = 9191
STATIC = 9192
BARE = "ours without the ledger"
TURN_S = 2
WINDOW_S = 5
SUBSETS = {name: {"Filter": f"Service.Meta.version == {name}"} for name in ("v1", "v2")}
NGINX = """daemon off; master_process off; pid nginx.pid; events {{ worker_connections 4096; }}
http {{ client_body_temp_path t; proxy_temp_path t; fastcgi_temp_path t; uwsgi_temp_path t; scgi_temp_path t;
access_log off; keepalive_requests 100000000; split_clients $request_id $fails {{ 5% 1; * 0; }} {} }}"""


class Mesh:
    def __init__(self, fleet: Fleet, verdicts: Verdicts, ends: ExitStack) -> None:
        self.fleet = fleet
        self.verdicts = verdicts
        self.hosts = fleet.clients
        self.units = units_of(fleet, ends)
        servers = [f"server {{ listen {h.address}:{GOOD}; return 200 {h.name}; }}" for h in self.hosts]
        servers += [
            f"server {{ listen {self.hosts[2].address}:{FAILING}; if ($fails) {{ return 500; }} return 200 c3; }}"
        ]
        (fleet.directory / "nginx.conf").write_text(NGINX.format(" ".join(servers)))
        started(fleet, ends, "nginx", "-p", str(fleet.directory), "-c", "nginx.conf", "-e", "stderr")

    def reset(self, port_of_c3: int = GOOD, **resolver: Any) -> None:
        self.fleet["s1"].put("/v1/config/apply", {"Delete": ["service-splitter/api"]})
        self.write("proxy-defaults", Name="global", Config={"protocol": "http"})
        self.write("service-resolver", Subsets=SUBSETS, **resolver)
        for host, port, version in zip(self.hosts, (GOOD, GOOD, port_of_c3), ("v1", "v1", "v2")):
            register(host, "api", port, version)
            register(host, "web", 0, Upstreams=[upstream(host, "api", UPSTREAM)])
        time.sleep(1)
        for host in self.hosts:
            eventually("Envoy has all", 60, lambda host=host: is_current(host))

    def write(self, kind: str, **fields: Any) -> None:
        self.fleet["s1"].put("/v1/config", {"Kind": kind, "Name": "api", **fields})

    def shift(self, *words: str) -> int:
        at = f"-http-addr={self.fleet['s1'].address}:{HTTP}"
        return subprocess.run([ROSTRA, "traffic", "shift", "api", "v2", *words, at], env=ENVIRONMENT).returncode

    def load(self, goes_on: Callable[[int], bool], per_s: float = math.inf, method: str = "POST") -> Counter[str]:
        """Send requests from web on c1 over 16 connections, without retries. Count them by responding instance."""
        found = Counter[str]()
        began = time.monotonic()
        sent = 0

        async def call() -> None:
            nonlocal sent
            async with aiohttp.ClientSession() as session:
                while goes_on(sent):
                    sent += 1
                    await asyncio.sleep(began + sent / per_s - time.monotonic())
                    try:
                        async with session.request(method, f"http://{self.hosts[0].address}:{UPSTREAM}/") as answer:
                            body = await answer.text()
                            found[
                                body if answer.ok else f"{answer.status} {answer.headers.get('x-rostra-reason')}"
                            ] += 1
                    except aiohttp.ClientError as error:
                        found[repr(error)] += 1

        async def all_calls() -> None:
            await asyncio.gather(*(call() for _ in range(16)))

        asyncio.run(all_calls())
        print(f"  {dict(found)}, {sent / (time.monotonic() - began):.0f} a second", flush=True)
        return found

    def during(self, work: Callable[[], Any]) -> tuple[Counter[str], Any]:
        with ThreadPoolExecutor(1) as pool:
            doing = pool.submit(work)
            return self.load(lambda _: not doing.done(), 500), doing.result()


def started(fleet: Fleet, ends: ExitStack, *argv: str) -> subprocess.Popen[bytes]:
    with open(fleet.directory / "others.log", "ab") as log:
        process = ends.enter_context(subprocess.Popen(argv, env=ENVIRONMENT, stdout=log, stderr=log))
    ends.callback(process.terminate)
    return process


def units_of(fleet: Fleet, ends: ExitStack) -> list[subprocess.Popen[bytes]]:
    """Start the proxy supervisors before the agents, in this process session: Linux shares CPU time by session."""
    units = [started(fleet, ends, str(ROSTRA), "connect", "proxies", *host.arguments) for host in fleet.clients]
    eventually("the units run", 30, lambda: all((host.data_dir / "proxies.lock").exists() for host in fleet.clients))
    return units


def register(node: Node, name: str, port: int, version: str = "", **proxy: Any) -> None:
    check = {"CheckID": name, "Name": "up", "TTL": "1h", "Status": "passing", "DisableFlapDamping": True}
    sidecar = {"SidecarService": {"Checks": [check], "Proxy": {"LocalServiceAddress": node.address, **proxy}}}
    node.put(
        "/v1/agent/service/register", {"Name": name, "Port": port, "Meta": {"version": version}, "Connect": sidecar}
    )


def upstream(node: Node, name: str, port: int) -> dict[str, Any]:
    return {"DestinationName": name, "LocalBindAddress": node.address, "LocalBindPort": port}


def is_current(node: Node) -> bool:
    return all(
        one["Envoy"] and one["Envoy"]["Current"] and not one["Problems"]
        for one in node.get("/v1/agent/connect/proxies")
    )


def failed(found: Counter[str]) -> int:
    return found.total() - found["c1"] - found["c2"] - found["c3"]


def static(node: Node, service: str, peer: str, port: int, to_port: int) -> str:
    """Return a handwritten Envoy configuration: mutual TLS with identity checks, RBAC, and a caller header."""
    leaf = node.get(f"/v1/agent/connect/ca/leaf/{service}")
    roots = node.get("/v1/connect/ca/roots")["Roots"][0]
    identity = {"exact": leaf["ServiceURI"].removesuffix(service) + peer}
    own = {
        "certificate_chain": {"inline_string": leaf["CertPEM"]},
        "private_key": {"inline_string": leaf["PrivateKeyPEM"]},
    }
    trust = {"trusted_ca": {"inline_string": roots["RootCert"]}}
    trust |= {"match_typed_subject_alt_names": [{"san_type": "URI", "matcher": identity}]}
    tls = {
        "tls_certificates": [own],
        "validation_context": trust,
        "tls_params": {"tls_maximum_protocol_version": "TLSv1_3"},
    }
    only = {
        "cluster_name": "to",
        "endpoints": [{"lb_endpoints": [{"endpoint": {"address": address(node.address, to_port)}}]}],
    }
    host = {"name": "all", "domains": ["*"], "routes": [{"match": {"prefix": "/"}, "route": {"cluster": "to"}}]}
    http = {
        "stat_prefix": "s",
        "route_config": {"virtual_hosts": [host]},
        "http_filters": [extension("filters.http.router.v3.Router")],
    }
    chain = {}
    cluster = {"name": "to", "load_assignment": only}
    if service == "web":
        cluster["transport_socket"] = extension("transport_sockets.tls.v3.UpstreamTlsContext", common_tls_context=tls)
    else:
        mutual = {"common_tls_context": tls, "require_client_certificate": True}
        chain["transport_socket"] = extension("transport_sockets.tls.v3.DownstreamTlsContext", **mutual)
        policy = {"permissions": [{"any": True}], "principals": [{"authenticated": {"principal_name": identity}}]}
        http["http_filters"].insert(0, extension("filters.http.rbac.v3.RBAC", rules={"policies": {"web": policy}}))
        http |= {
            "forward_client_cert_details": "SANITIZE_SET",
            "set_current_client_cert_details": {"uri": True},
            "normalize_path": True,
        }
    chain["filters"] = [extension("filters.network.http_connection_manager.v3.HttpConnectionManager", **http)]
    listener = {"address": address(node.address, port), "filter_chains": [chain]}
    return json.dumps({"static_resources": {"listeners": [listener], "clusters": [cluster]}})


def speed(fleet: Fleet, verdicts: Verdicts, ends: ExitStack, turns: int) -> None:
    """Compare Rostra's Envoys with static ones. Only c1 has a flow log. Rostra's CPU time includes the agent's."""
    start = partial(started, fleet, ends)
    c1, c2 = fleet.clients
    units = units_of(fleet, ends)
    ends.enter_context(fleet)
    (fleet.directory / "nginx.conf").write_text(NGINX.format(f"server {{ listen {c1.address}:{GOOD}; return 200 a; }}"))
    start("nginx", "-p", str(fleet.directory), "-c", "nginx.conf", "-e", "stderr")
    c1.put("/v1/config", {"Kind": "proxy-defaults", "Name": "global", "Config": {"protocol": "http"}})
    for host in fleet.clients:
        sources = [{"Name": "web", "Action": "allow"}, {"Name": "*", "Action": "deny"}]
        host.put("/v1/config", {"Kind": "service-intentions", "Name": f"api-{host.name}", "Sources": sources})
        register(host, f"api-{host.name}", GOOD, LocalServiceAddress=c1.address)
        register(host, "web", 0, Upstreams=[upstream(host, f"api-{host.name}", UPSTREAM)])
    flags = "--disable-hot-restart", "--concurrency", "2", "-l", "error"
    by_hand = [
        start(find_envoy(), "--config-yaml", config, *flags).pid
        for config in (static(c1, "web", "api", STATIC, STATIC + 1), static(c1, "api", "web", STATIC + 1, GOOD))
    ]
    urls = {"ours": f"{c1.address}:{UPSTREAM}", BARE: f"{c2.address}:{UPSTREAM}", "static": f"{c1.address}:{STATIC}"}
    for url in urls.values():
        eventually(f"{url} answers", 60, partial(wrk, url, 1), every_s=0.5)
    ours, bare = ([*host.tree(), *descendants(unit.pid)] for host, unit in zip(fleet.clients, units))
    pids = {"ours": ours, BARE: bare, "static": by_hand}

    def cpu_s(name: str) -> float:
        return sum(sum(psutil.Process(pid).cpu_times()[:2]) for pid in pids[name])

    found: dict[str, list[tuple[float, float, float]]] = {name: [] for name in urls}
    for turn in range(turns):
        for name in ([*urls] * 2)[turn % 3 :][:3]:
            before_s = cpu_s(name)
            rate, p99_ms = wrk(urls[name], TURN_S)
            time.sleep(0.6)  # the agent counts the last lines of the flow log
            found[name].append((rate, p99_ms, (cpu_s(name) - before_s) / (rate * TURN_S) * 1e6))
    for name, its in found.items():
        rates, _, cpu_us = zip(*its)
        print(f"  {name}: {median(cpu_us):.0f} µs of CPU a request; a second: {[*map(round, rates)]}", flush=True)
    for name in ("ours", BARE):
        rate, p99 = (median([one[i] / peer[i] for one, peer in zip(found[name], found["static"])]) for i in (0, 1))
        verdicts.add(f"throughput, {name} : static", f"{rate:.2f}", "≥ 0.97", rate >= 0.97)
        verdicts.add(f"p99, {name} : static", f"{p99:.2f}", "≤ 1.1", p99 <= 1.1)


def wrk(url: str, seconds: int) -> tuple[float, float]:
    """Run wrk. Return the requests per second and the p99 in milliseconds. Raises Failure."""
    argv = ["wrk", "-t1", "-c64", f"-d{seconds}s", "--latency", f"http://{url}/"]
    said = subprocess.run(argv, capture_output=True, text=True).stdout
    rate = re.search(r"Requests/sec: +([1-9]\S*)", said)
    p99 = re.search(r"99% +([0-9.]+)(us|ms|s)", said)
    if not (rate and p99) or "Non-2xx" in said:
        raise Failure(f"wrk at {url}: {said}")
    return float(rate[1]), float(p99[1]) * {"us": 0.001, "ms": 1, "s": 1000}[p99[2]]


def obey(mesh: Mesh) -> None:
    """Time how soon Envoy applies an entry. Each entry names a new subset, so that a cluster must warm up first."""

    def until(is_c3: bool, began: float) -> float:
        for host in mesh.hosts:
            with closing(HTTPConnection(host.address, UPSTREAM, timeout=30)) as connection:
                while connection.request("GET", "/") or (connection.getresponse().read() == b"c3") != is_c3:
                    time.sleep(0.002)
        return (time.monotonic() - began) * 1000

    entries = []
    checks = []
    for i in range(100):
        began = time.monotonic()
        mesh.write("service-resolver", Subsets={f"s{i}": SUBSETS[f"v{1 + i % 2}"]}, DefaultSubset=f"s{i}")
        entries.append(until(bool(i % 2), began))
    for how in ("fail", "pass") * 100:
        began = time.monotonic()
        mesh.hosts[2].put(f"/v1/agent/check/{how}/api")
        checks.append(until(how == "pass", began))
    for what, took, bar in (("entry written", entries, 250), ("check failed", checks[::2], 150)):
        mesh.verdicts.most(
            f"{what} to 3 hosts, p99 (median {median(took):.0f} ms)", sorted(took)[98], bar, "ms", digits=0
        )
    mesh.verdicts.add("  Consul 1.8.7 with Envoy", "none: no Envoy of today speaks its API")


def weights(mesh: Mesh) -> None:
    mesh.shift("1%")
    time.sleep(1)
    share = mesh.load(lambda sent: sent < 20_000)["c3"] / 200
    mesh.verdicts.add("share of a weight of 1 %", f"{share:.2f} %", "1 ± 0.25", abs(share - 1) <= 0.25)


def canary(mesh: Mesh) -> None:
    def shift_and_restart() -> None:
        for i, percent in enumerate((0, 25, 50, 100, 50, 25, 0)):
            mesh.shift(str(percent))
            host = mesh.hosts[i % 3]
            if i < 3:
                mesh.units[i].send_signal(signal.SIGHUP)
            elif i < 6:
                host.process.send(signal.SIGUSR2)
                host.process.wait(30)
                host.start()
            time.sleep(3)

    found, _ = mesh.during(shift_and_restart)
    mesh.verdicts.most(f"failed of {found.total()} while all Envoys and agents restart", failed(found), 0, "", digits=0)
    successors = (mesh.fleet.directory / "others.log").read_text().count("Envoy has taken over")
    mesh.verdicts.add("  Envoys that have taken over meanwhile", str(successors), "3", successors == 3)


def auto(mesh: Mesh) -> None:
    mesh.reset(FAILING)
    mesh.shift("0")
    began = time.monotonic()

    def shift() -> float:
        status = mesh.shift("100", "-auto", "-step=10", f"-every={WINDOW_S}s", "-max-error=1%")
        windows = (time.monotonic() - began) / WINDOW_S
        time.sleep(max(0, 3 - windows) * WINDOW_S)
        return windows if status == 2 else math.inf

    found, windows = mesh.during(shift)
    mesh.verdicts.most("a v2 that fails 5 % is rolled back after", windows, 3, "windows")
    mesh.verdicts.most("  failed in three windows", 100 * failed(found) / found.total(), 0.5, "%", digits=3)


def hang(mesh: Mesh) -> None:
    with socket.create_server((mesh.hosts[2].address, HANGING), backlog=1024):
        for method in ("GET", "POST"):
            for how in ("fail", "pass"):  # Envoy forgets its ejection
                mesh.hosts[2].put(f"/v1/agent/check/{how}/api")
                mesh.reset(HANGING, RequestTimeout="15s")  # without one, the requests that it holds never end
            found = mesh.load(lambda sent: sent < 10_000, method=method)
            mesh.verdicts.most(
                f"one of three hangs, 16 callers: {method} failed", failed(found) / 100, 0.1, "%", digits=2
            )


def many(fleet: Fleet, verdicts: Verdicts) -> None:
    server = fleet["s1"]
    host = fleet["c1"]

    def place(n: int, port: int) -> None:
        proxy = {
            "Service": f"s{n}-proxy",
            "Kind": "connect-proxy",
            "Port": port,
            "Proxy": {"DestinationServiceName": f"s{n}"},
        }
        server.put("/v1/catalog/register", {"Node": f"far{n}", "Address": "127.0.0.1", "Service": proxy})

    server.put("/v1/config", {"Kind": "proxy-defaults", "Name": "global", "Config": {"protocol": "http"}})
    for n in range(500):
        place(n, 1)
    for i in range(50):
        register(
            host, f"web{i}", 0, Upstreams=[upstream(host, f"s{n}", 10_000 + n) for n in range(10 * i, 10 * i + 10)]
        )
    eventually("50 Envoys have all", 180, lambda: is_current(host), every_s=1)
    time.sleep(3)
    agent = psutil.Process(host.process.pid)
    agent.cpu_percent()
    for n in range(20):
        place(24 * n, 2)
        time.sleep(1)
    verdicts.most("50 Envoys, 500 services: the agent's CPU", agent.cpu_percent(), 15, "%", digits=1)
    verdicts.most("  its memory", rss_mb(agent.pid), 200, "MB", digits=0)


def main() -> int:
    arguments = parser(__doc__)
    parts = (obey, weights, canary, auto, hang)
    names = ["speed", *(part.__name__ for part in parts), "many"]
    arguments.add_argument("--turns", type=int, default=9, help="of the part speed")
    arguments.add_argument("parts", nargs="*", default=names)
    options = arguments.parse_args()
    verdicts = Verdicts("Mesh traffic")
    if unknown := {*options.parts} - {*names}:
        arguments.error(f"there is no part {min(unknown)}; there are {', '.join(names)}")
    new_fleet = partial(Fleet, keep=options.keep, prefix=options.network)
    apart = {"proxy": {"shared": False}}
    if "speed" in options.parts:
        fleet = new_fleet(servers=1, clients=2, extra=apart)
        fleet["c2"].arguments.append("-hcl=proxy { ledger_mb = 0 }")
        with ExitStack() as ends:
            speed(fleet, verdicts, ends, options.turns)
    if chosen := [part for part in parts if part.__name__ in options.parts]:
        with ExitStack() as ends:
            mesh = Mesh(new_fleet(clients=3), verdicts, ends)
            ends.enter_context(mesh.fleet)
            for part in chosen:
                mesh.reset()
                part(mesh)
    if "many" in options.parts:
        with new_fleet(servers=1, extra=apart) as fleet:
            many(fleet, verdicts)
    return verdicts.finish()


if __name__ == "__main__":
    sys.exit(guarded(main, within_s=900))
