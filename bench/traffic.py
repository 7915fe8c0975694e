"""What do our resources cost Envoy and the agent, how soon does it obey, and what does a canary lose?

    python bench/traffic.py [--turns 7] [speed obey weights canary auto hang many]

Three servers and three hosts, each with web, api and the unit of the proxies; the api of c3 is v2. It needs Envoy,
nginx and wrk. Times count from the moment at which the write is sent. Exit status 1 for a missed bar.
"""

from __future__ import annotations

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
from http.client import HTTPConnection
from typing import Any

import aiohttp
import psutil
from processes import (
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
from steps import between, steps_of

from rostra.connect_proxy.xds.program import find_envoy
from rostra.connect_proxy.xds.shapes import address, extension

GOOD, FAILING, HANGING, UPSTREAM, STATIC = 9001, 9002, 9003, 9191, 9192
SUBSETS = {name: {"Filter": f"Service.Meta.version == {name}"} for name in ("v1", "v2")}
NGINX = """daemon off; master_process off; pid nginx.pid; events {{ worker_connections 4096; }}
http {{ access_log off; keepalive_requests 100000000; split_clients $request_id $fails {{ 5% 1; * 0; }} {} }}"""


class Mesh:
    def __init__(self, fleet: Fleet, verdicts: Verdicts, ends: ExitStack) -> None:
        self.fleet, self.verdicts, self._ends, self.hosts = fleet, verdicts, ends, fleet.clients
        unit = [str(ROSTRA), "connect", "proxies"]
        self.units = [self.start(*unit, *host.arguments) for host in self.hosts]
        eventually("the units run", 30, lambda: all((host.data_dir / "proxies.lock").exists() for host in self.hosts))
        servers = [f"server {{ listen {h.address}:{GOOD}; return 200 {h.name}; }}" for h in self.hosts]
        servers += [
            f"server {{ listen {self.hosts[2].address}:{FAILING}; if ($fails) {{ return 500; }} return 200 c3; }}"
        ]
        (fleet.directory / "nginx.conf").write_text(NGINX.format(" ".join(servers)))
        self.start("nginx", "-p", str(fleet.directory), "-c", "nginx.conf", "-e", "stderr")

    def start(self, *argv: str) -> subprocess.Popen[bytes]:
        with open(self.fleet.directory / "others.log", "ab") as log:
            process = self._ends.enter_context(subprocess.Popen(argv, env=ENVIRONMENT, stdout=log, stderr=log))
        self._ends.callback(process.terminate)
        return process

    def reset(self, port_of_c3: int = GOOD) -> None:
        self.fleet["s1"].put("/v1/config/apply", {"Delete": ["service-splitter/api"]})
        self.write("proxy-defaults", Name="global", Config={"protocol": "http"})
        self.write("service-resolver", Subsets=SUBSETS)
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
        """From web of c1, on 16 connections; by who has answered. This client repeats no POST by itself."""
        found, began, sent = Counter[str](), time.monotonic(), 0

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


def register(node: Node, name: str, port: int, version: str = "", **proxy: Any) -> None:
    check = {"CheckID": name, "Name": "up", "TTL": "1h", "Status": "passing"}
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


def static(node: Node, service: str, peer: str, to: tuple[str, int]) -> str:
    """What one would write by hand: mutual TLS with the peer's identity, RBAC, and the caller's name in a header."""
    leaf, roots = node.get(f"/v1/agent/connect/ca/leaf/{service}"), node.get("/v1/connect/ca/roots")["Roots"][0]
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
    only = {"cluster_name": "to", "endpoints": [{"lb_endpoints": [{"endpoint": {"address": address(*to)}}]}]}
    host = {"name": "all", "domains": ["*"], "routes": [{"match": {"prefix": "/"}, "route": {"cluster": "to"}}]}
    http = {
        "stat_prefix": "s",
        "route_config": {"virtual_hosts": [host]},
        "http_filters": [extension("filters.http.router.v3.Router")],
    }
    chain, cluster = {}, {"name": "to", "load_assignment": only}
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
    listener = {"address": address(node.address, STATIC), "filter_chains": [chain]}
    return json.dumps({"static_resources": {"listeners": [listener], "clusters": [cluster]}})


def speed(mesh: Mesh, turns: int) -> None:
    c1, _, c3 = mesh.hosts
    mesh.write("service-resolver", Subsets=SUBSETS, DefaultSubset="v2")
    mesh.write("service-intentions", Sources=[{"Name": "web", "Action": "allow"}, {"Name": "*", "Action": "deny"}])
    envoys = [psutil.Process(mesh.units[i].pid).children()[0] for i in (0, 2)]
    for config in (static(c1, "web", "api", (c3.address, STATIC)), static(c3, "api", "web", (c3.address, GOOD))):
        flags = "--disable-hot-restart", "--concurrency", "2", "-l", "error"
        envoys.append(psutil.Process(mesh.start(find_envoy(), "--config-yaml", config, *flags).pid))
    time.sleep(2)

    def wrk(port: int) -> tuple[float, float]:
        said = subprocess.check_output(
            ["wrk", "-t1", "-c64", "-d3s", "--latency", f"http://{c1.address}:{port}/"], text=True
        )
        if "Non-2xx" in said:
            raise Failure(said)
        return float(re.findall(r"Requests/sec: +(\S+)", said)[0]), float(re.findall(r"99% +([0-9.]+)ms", said)[0])

    wrk(UPSTREAM), wrk(STATIC)
    before = [sum(envoy.cpu_times()[:2]) for envoy in envoys]
    pairs = [(wrk(UPSTREAM), wrk(STATIC)) for _ in range(turns)]
    for i, name in enumerate(("ours at web", "ours at api", "static at web", "static at api")):
        used_s, requests = sum(envoys[i].cpu_times()[:2]) - before[i], 3 * sum(pair[i // 2][0] for pair in pairs)
        print(f"  {name}: {used_s / requests * 1e6:.0f} µs of CPU a request")
    print(f"  (requests a second, p99 in ms), ours and static: {pairs}")
    rate, p99 = (median([ours[i] / theirs[i] for ours, theirs in pairs]) for i in (0, 1))
    mesh.verdicts.add("throughput, ours : static", f"{rate:.2f}", "≥ 0.97", rate >= 0.97)
    mesh.verdicts.add("p99, ours : static", f"{p99:.2f}", "≤ 1.1", p99 <= 1.1)


def obey(mesh: Mesh, turns: int) -> None:
    """Each entry names a new subset, so that a cluster has to get warm first."""

    def until(is_c3: bool, began: float) -> float:
        for host in mesh.hosts:
            with closing(HTTPConnection(host.address, UPSTREAM, timeout=30)) as connection:
                while connection.request("GET", "/") or (connection.getresponse().read() == b"c3") != is_c3:
                    time.sleep(0.002)
        return (time.monotonic() - began) * 1000

    entries, checks = [], []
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


def weights(mesh: Mesh, turns: int) -> None:
    mesh.shift("1%")
    time.sleep(1)
    share = mesh.load(lambda sent: sent < 20_000)["c3"] / 200
    mesh.verdicts.add("share of a weight of 1 %", f"{share:.2f} %", "1 ± 0.25", abs(share - 1) <= 0.25)


def canary(mesh: Mesh, turns: int) -> None:
    def shift_and_restart() -> None:
        for i, percent in enumerate((0, 25, 50, 100, 50, 25, 0)):
            mesh.shift(str(percent))
            host = mesh.hosts[i % 3]
            if i < 3:
                mesh.units[i].send_signal(signal.SIGHUP)
            elif i < 6:
                host.process.send_signal(signal.SIGUSR2)
                host.process.wait(30)
                host.start()
            time.sleep(4)

    mesh.verdicts.most(
        "failed while all Envoys and agents restart", failed(mesh.during(shift_and_restart)[0]), 0, "", digits=0
    )


def auto(mesh: Mesh, turns: int) -> None:
    mesh.reset(FAILING)
    mesh.shift("0")
    began = time.monotonic()

    def shift() -> float:
        status, windows = (
            mesh.shift("100", "-auto", "-step=10", "-every=10s", "-max-error=1%"),
            (time.monotonic() - began) / 10,
        )
        time.sleep(max(0, 30 - 10 * windows))
        return windows if status == 2 else math.inf

    found, windows = mesh.during(shift)
    mesh.verdicts.most("a v2 that fails 5 % is rolled back after", windows, 3, "windows")
    mesh.verdicts.most("  failed in three windows", 100 * failed(found) / found.total(), 0.5, "%", digits=3)


def hang(mesh: Mesh, turns: int) -> None:
    with socket.create_server((mesh.hosts[2].address, HANGING), backlog=1024):
        for method in ("GET", "POST"):
            for how in ("fail", "pass"):  # Envoy forgets its ejection
                mesh.hosts[2].put(f"/v1/agent/check/{how}/api")
                mesh.reset(HANGING)
            found = mesh.load(lambda sent: sent < 10_000, method=method)
            mesh.verdicts.most(f"one of three hangs: {method} failed", failed(found) / 100, 0.1, "%", digits=2)


def many(fleet: Fleet, verdicts: Verdicts) -> None:
    server, host = fleet["s1"], fleet["c1"]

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
    agent, first = psutil.Process(host.process.pid), steps_of(host)["c1 agent"]
    time.sleep(0.1)
    before = steps_of(host)["c1 agent"]
    print(f"  steps of one reading of the metrics, which the figure below has, too: {between(first, before)}")
    agent.cpu_percent()
    for n in range(30):
        place(16 * n, 2)
        time.sleep(1)
    verdicts.most("50 Envoys, 500 services: the agent's CPU", agent.cpu_percent(), 15, "%", digits=1)
    verdicts.most("  its memory", rss_mb(agent.pid), 200, "MB", digits=0)
    over = {bound: n for bound, n in between(before, steps_of(host)["c1 agent"]).items() if bound > 2 and n}
    verdicts.add("  its steps over 2 ms, by their bound", str(over or 0), "0", not over)


def main() -> int:
    arguments, parts = parser(__doc__), (speed, obey, weights, canary, auto, hang)
    arguments.add_argument("--turns", type=int, default=7)
    arguments.add_argument("parts", nargs="*", default=[part.__name__ for part in (*parts, many)])
    options, verdicts = arguments.parse_args(), Verdicts("Mesh traffic")
    if chosen := [part for part in parts if part.__name__ in options.parts]:
        with ExitStack() as ends:
            mesh = Mesh(Fleet(clients=3, keep=options.keep, prefix=options.network), verdicts, ends)
            ends.enter_context(mesh.fleet)
            for part in chosen:
                mesh.reset()
                part(mesh, options.turns)
    if "many" in options.parts:
        ENVIRONMENT["ROSTRA_LOOP_TICK_MS"] = "1"
        with Fleet(servers=1, keep=options.keep, prefix=options.network, extra={"proxy": {"shared": False}}) as fleet:
            many(fleet, verdicts)
    return verdicts.finish()


if __name__ == "__main__":
    sys.exit(guarded(main, within_s=900))
