"""Does a small write cost the same however much is already stored?

    python -m bench.raft.write_cost [services heartbeats intentions one-destination policies roles tokens]

Each row runs at two sizes, the second ten times the first, on a new cluster of one server and one client agent with
ACLs and default deny. Requests go to the client agent, one after the other. The cost is the CPU time of all processes
of both nodes, from the first request until they are idle again. Exit status 1 when a ratio exceeds its target.
"""

import ctypes
import http.client
import json
import sys
import time
import uuid
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from typing import Any

from bench.processes import HTTP, Failure, Fleet, Verdicts, guarded, parser

MANAGEMENT = str(uuid.uuid4())
#: The harness polls with the default token; the measured requests send their token.
TOKENS = {"initial_management": MANAGEMENT, "agent": MANAGEMENT, "default": MANAGEMENT}
ACLS = {"acl": {"enabled": True, "default_policy": "deny", "tokens": TOKENS}}
HEARTBEATS = 400
#: The cluster is idle when it uses less than this share of a core for IDLE_S.
IDLE_SHARE = 0.03
IDLE_S = 0.7

Request = tuple[str, str, Any]  # method, path, JSON body
_libc = ctypes.CDLL(None)


def services(size: int) -> Iterator[Request]:
    for n in range(size):
        service = {"Name": f"web-{n}", "Port": 8000 + n, "Check": {"TTL": "1h"}}
        yield "PUT", "/v1/agent/service/register", service


def heartbeats(size: int) -> Iterator[Request]:
    """Return two heartbeats per check, spread over all services: one changes the status, and one only the output."""
    checks = HEARTBEATS // 2
    for n in range(HEARTBEATS):
        yield "PUT", f"/v1/agent/check/pass/service:web-{n % checks * size // checks}?note=beat-{n}", None


def intention(source: str, destination: str) -> Request:
    return "POST", "/v1/connect/intentions", {"SourceName": source, "DestinationName": destination, "Action": "allow"}


def intentions(size: int) -> Iterator[Request]:
    return (intention("web", f"db-{n}") for n in range(size))


def intentions_of_one_destination(size: int) -> Iterator[Request]:
    return (intention(f"web-{n}", "db") for n in range(size))


def policies(size: int) -> Iterator[Request]:
    for n in range(size):
        yield "PUT", "/v1/acl/policy", {"Name": f"web-{n}", "Rules": f'service "web-{n}" {{ policy = "write" }}'}


def roles(size: int) -> Iterator[Request]:
    for n in range(size):
        yield "PUT", "/v1/acl/role", {"Name": f"web-{n}", "Policies": [{"Name": f"web-{n}"}]}


def tokens(size: int) -> Iterator[Request]:
    for n in range(size):
        yield "PUT", "/v1/acl/token", {"Policies": [{"Name": f"web-{n}"}]}


@dataclass(frozen=True)
class Row:
    """One measurement. `setup` is not measured. `target` limits the ratio of the costs at 10 * `size` and `size`."""

    title: str
    size: int
    target: float
    measured: Callable[[int], Iterable[Request]]
    setup: Callable[[int], Iterable[Request]] = lambda size: ()


ROWS = {
    "services": Row("register services with a TTL check", 200, 15, services),
    "heartbeats": Row(f"{HEARTBEATS} TTL heartbeats among that many services", 200, 2, heartbeats, setup=services),
    "intentions": Row("create intentions, each for another destination", 100, 15, intentions),
    "one-destination": Row("create intentions, all for one destination", 100, 15, intentions_of_one_destination),
    "policies": Row("create ACL policies", 100, 15, policies),
    "roles": Row("create ACL roles, each with its own policy", 100, 15, roles, setup=policies),
    "tokens": Row("create ACL tokens, each with its own policy", 100, 15, tokens, setup=policies),
}


def cpu_s(pids: Iterable[int]) -> float:
    """Return the CPU time of these processes from their CPU clocks; /proc counts only in ticks of 10 ms."""
    total = 0.0
    clock = ctypes.c_int()
    for pid in pids:
        if _libc.clock_getcpuclockid(pid, ctypes.byref(clock)):
            raise Failure(f"process {pid} exited during the benchmark")
        total += time.clock_gettime(clock.value)
    return total


def cpu_s_when_idle(pids: list[int]) -> float:
    """Wait for the work that requests left behind, and return the CPU time at the start of the idle period."""
    for _ in range(100):
        before = cpu_s(pids)
        time.sleep(IDLE_S)
        if cpu_s(pids) - before < IDLE_SHARE * IDLE_S:
            return before
    raise Failure(f"the cluster is not idle {100 * IDLE_S:.0f} s after the last request")


def send(connection: http.client.HTTPConnection, requests: Iterable[Request]) -> None:
    for method, path, body in requests:
        connection.request(method, path, body and json.dumps(body), {"X-Consul-Token": MANAGEMENT})
        response = connection.getresponse()
        text = response.read().decode(errors="replace")
        if response.status != 200:
            raise Failure(f"{method} {path}: {response.status} {text[:200]}")


def cost_s(row: Row, size: int, *, network: str, keep: bool) -> float:
    with Fleet(servers=1, prefix=network, extra=ACLS, keep=keep) as fleet:
        pids = [pid for node in fleet.nodes.values() for pid in node.tree()]
        connection = http.client.HTTPConnection(fleet["c1"].address, HTTP, timeout=60)
        send(connection, row.setup(size))
        cpu_s_when_idle(pids)
        before = cpu_s(pids)
        send(connection, row.measured(size))
        return cpu_s_when_idle(pids) - before


def main() -> int:
    flags = parser(__doc__)
    flags.add_argument("rows", nargs="*", metavar="ROW", help=f"any of: {', '.join(ROWS)} (default: all)")
    options = flags.parse_args()
    verdicts = Verdicts("CPU time of small writes, agent and server together")
    if unknown := [name for name in options.rows if name not in ROWS]:
        flags.error(f"unknown row {unknown[0]!r}; choose from {', '.join(ROWS)}")
    with verdicts.kept():
        for row in (ROWS[name] for name in options.rows or ROWS):
            sizes = (row.size, 10 * row.size)
            small, large = (cost_s(row, size, network=options.network, keep=options.keep) for size in sizes)
            ratio = large / small
            result = f"{sizes[0]:,}: {small:5.2f} s   {sizes[1]:,}: {large:5.2f} s   ratio {ratio:4.1f}"
            verdicts.add(row.title, result, f"≤ {row.target:g}", ratio <= row.target)
    return verdicts.finish()


if __name__ == "__main__":
    sys.exit(guarded(main, within_s=1800))
