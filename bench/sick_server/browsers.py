"""Open pages of the web UI: several clients poll each of its requests at one host."""

import random
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from http.client import HTTPException
from itertools import product

from bench.processes import Failure, Node
from bench.sick_server.applications import REQUEST_S

CLIENTS = 4
#: The requests that the pages repeat in a cluster without ACLs, with the seconds for which a page pauses after each.
POLLS = {
    "rostra/timeline?since=1h&limit=200": 10,
    "internal/page/services?details": 5,
    "internal/page/totals?details": 5,
    "internal/page/problems": 5,
    "internal/page/members": 5,
    "internal/page/disks": 15,
    "internal/refused-traffic": 5,
    "internal/refused-registrations": 10,
    "operator/audit?limit=100": 5,
    "operator/autopilot/state": 2,
    "operator/raft/configuration?stale": 2,
    "status/leader": 2,
    "links": 2,
    "catalog/nodes": 10,
    "catalog/datacenters": 10,
    "coordinate/nodes": 10,
    "health/service/consul": 5,
    "config/service-intentions": 5,
    "connect/ca/status": 2,
    "connect/host-denies": 5,
    "connect/flows?since=5m": 2,
    "kv/?keys&separator=/": 5,
}


@contextmanager
def browsing(hosts: list[Node]) -> Iterator[None]:
    """Poll at each host for the time of the block. Raises Failure if a request fails before that."""
    for host, path in product(hosts, POLLS):
        if (status := host.ask("GET", f"/v1/{path}", timeout_s=REQUEST_S)[0]) != 200:
            raise Failure(f"the web UI's request {path} got {status}")
    stopped = threading.Event()
    chance = random.Random(0)
    threads = [
        threading.Thread(target=_poll, args=(host, path, chance.uniform(0, pause_s), stopped), daemon=True)
        for host in hosts
        for path, pause_s in POLLS.items()
        for _ in range(CLIENTS)
    ]
    for thread in threads:
        thread.start()
    try:
        yield
    finally:
        stopped.set()
        for thread in threads:
            thread.join()


def _poll(host: Node, path: str, pause_s: float, stopped: threading.Event) -> None:
    while not stopped.wait(pause_s):
        with suppress(OSError, HTTPException, Failure):
            host.ask("GET", f"/v1/{path}", timeout_s=REQUEST_S)
        pause_s = POLLS[path]
