"""Measures traffic through a pair of sidecar proxies: HTTP to nginx, and bulk transfers to iperf3."""

import http.client
import json
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, closing, contextmanager
from dataclasses import dataclass, replace
from pathlib import Path

from bench.compare import loads, programs, sidecars, wrk
from bench.compare.cluster import PATIENCE_S
from bench.compare.daemon import daemon
from bench.compare.samples import Run, Sample, Sampler
from bench.compare.side import Side
from bench.compare.sidecars import BACKEND_PORT, ENTRY_PORT
from bench.processes import cpu_s, eventually, rss_mb

Sidecars = Callable[[Side, str, bool], AbstractContextManager[list[int]]]

_NGINX = """
daemon off; master_process off; error_log stderr; pid nginx.pid;
events { worker_connections 8192; }
http {
    access_log off; keepalive_requests 1000000000;
    client_body_temp_path t; proxy_temp_path t; fastcgi_temp_path t; uwsgi_temp_path t; scgi_temp_path t;
    server { listen %s backlog=4096; location / { return 200 "%s"; } }
}
"""


@dataclass(frozen=True, slots=True)
class ProxyHttp:
    """Requests for a page of 100 bytes. With `reports_memory`, the result is the memory of the caller's proxy."""

    connections: int
    reconnects: bool = False
    resumes_sessions: bool = True
    reports_memory: bool = False
    proxies: Sidecars = sidecars.built_in

    @contextmanager
    def __call__(self, side: Side) -> Iterator[Sampler]:
        host = _host(side, self.proxies)
        load = loads.repeated(loads.Request("GET", "/"))
        clients = wrk.Clients(load, [""] * self.connections, self.reconnects, is_shared=True)
        with self.proxies(side, host, self.resumes_sessions) as pids, _nginx(host, side.cluster.fleet.directory):

            def sample(run: Run) -> Sample:
                found = wrk.send(clients, f"{host}:{ENTRY_PORT}", run, pids)
                return Sample(rss_mb(pids[0]), errors=found.errors) if self.reports_memory else found

            yield sample


@dataclass(frozen=True, slots=True)
class ProxyBulk:
    """The result is in Gbit/s. One megabyte counts as a request."""

    streams: int
    proxies: Sidecars = sidecars.built_in

    @contextmanager
    def __call__(self, side: Side) -> Iterator[Sampler]:
        host = _host(side, self.proxies)
        directory = side.cluster.fleet.directory
        iperf = str(programs.find("iperf3"))
        client = [iperf, "--client", host, "--port", str(ENTRY_PORT), "--parallel", str(self.streams), "--json"]

        def transfer(run: Run, pids: list[int]) -> Sample | None:
            before_s = cpu_s(pids)
            result = json.loads(
                programs.output([*client, "--time", str(run.duration_s)], timeout_s=run.duration_s + 60)
            )
            if "error" in result:  # the server is still closing the previous test
                return None
            received = result["end"]["sum_received"]
            return Sample(received["bits_per_second"] / 1e9, cpu_us=(cpu_s(pids) - before_s) / received["bytes"] * 1e12)

        with self.proxies(side, host, True) as pids:
            with _nginx(host, directory):
                pass  # the proxies are ready once a request passes; a probe would disturb iperf3
            with daemon([iperf, "--server", "--bind", host, "--port", str(BACKEND_PORT)], directory / "iperf3.log"):
                yield lambda run: _retried(lambda: transfer(run, pids), run)


def through_envoy(measurement: ProxyHttp | ProxyBulk) -> ProxyHttp | ProxyBulk:
    return replace(measurement, proxies=sidecars.envoy)


def _retried(transfer: Callable[[], Sample | None], run: Run) -> Sample:
    sample = eventually("a transfer with iperf3", run.duration_s + 10, transfer, every_s=0.2)
    assert sample is not None
    return sample


def _host(side: Side, proxies: Sidecars) -> str:
    """Return the address of the proxies and their backend. Envoys run beside the same side's built-in proxies."""
    return f"{side.network}{6 if proxies is sidecars.envoy else 5}"


@contextmanager
def _nginx(host: str, directory: Path) -> Iterator[None]:
    """Run the backend, and wait until a request reaches it through the proxies."""
    (config := directory / f"nginx-{host}.conf").write_text(_NGINX % (f"{host}:{BACKEND_PORT}", "x" * 100))

    def is_reachable() -> bool:
        with closing(http.client.HTTPConnection(host, ENTRY_PORT, timeout=5)) as connection:
            connection.request("GET", "/")
            return connection.getresponse().status == 200

    with daemon([programs.find("nginx"), "-c", config, "-p", directory], config.with_suffix(".log")):
        eventually("a request through the proxies", PATIENCE_S, is_reachable, every_s=0.1)
        yield
