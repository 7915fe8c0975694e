"""Interrupts a host's network, and observes the lock and the semaphore that `consul lock` holds there."""

import math
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import NamedTuple
from uuid import uuid4

from bench.compare.daemon import daemon
from bench.processes import DNS, HTTP, Node, eventually
from bench.sick_server.cluster import PATIENCE_S, Cluster
from bench.sick_server.illnesses import dropped, sent_by, sent_to
from tests.support.dns_client import records
from tests.support.isolation import in_namespace, inside
from tests.support.processes import is_alive

#: How long the programs are watched after the interruption. A holder needs up to 9 s to give up and be killed.
AFTER_S = 12.0


class Holding(NamedTuple):
    """The seconds from the start of the interruption until each event, or infinity if it did not happen."""

    holder_stopped_s: float
    contender_started_s: float


class Interruption(NamedTuple):
    left_dns_s: float
    kept_sessions: bool
    lock: Holding
    semaphore: Holding


def interrupt(cluster: Cluster, consul: Path, seconds: float) -> Interruption:
    """Drop all packets of one client's host, while contenders wait at the other client."""
    host, other = cluster.fleet.clients
    prefix = uuid4().hex
    directory = cluster.fleet.directory / prefix
    directory.mkdir()
    with ExitStack() as programs:

        def hold(node: Node, role: str, limit: int) -> Path:
            """Return the file to which the program appends the time while it runs. It ignores SIGTERM."""
            times = directory / f"{role}-{limit}"
            script = f"trap '' TERM; while sleep 0.1; do date +%s.%N >> {times}; done"
            lock = [f"-http-addr={node.address}:{HTTP}", f"-n={limit}", f"{prefix}/{limit}", script]
            programs.enter_context(daemon([*inside(node.namespace), consul, "lock", *lock], times.with_suffix(".log")))
            return times

        holders = [hold(host, "holder", 1), hold(host, "holder", 2), hold(other, "second-holder", 2)]
        eventually("the holders run", PATIENCE_S, lambda: all(times.exists() for times in holders))
        contenders = [hold(other, "contender", 1), hold(other, "contender", 2)]
        sessions = other.get(f"/v1/session/node/{host.name}")
        host.put("/v1/agent/service/register", {"Name": "web"})
        eventually("the service is in DNS", PATIENCE_S, lambda: _resolves(other))
        left_dns_s = math.inf
        with dropped(sent_by(host), sent_to(host)):
            began = time.time()
            while (elapsed_s := time.time() - began) < seconds:
                if not _resolves(other):
                    left_dns_s = min(left_dns_s, elapsed_s)
                time.sleep(0.1)
        time.sleep(AFTER_S)
        kept_sessions = other.get(f"/v1/session/node/{host.name}") == sessions
        lock, semaphore = (_holding(holder, contender, began) for holder, contender in zip(holders, contenders))
    for node in (host, other):
        for session in node.get(f"/v1/session/node/{node.name}"):
            node.put(f"/v1/session/destroy/{session['ID']}")
    return Interruption(left_dns_s, kept_sessions, lock, semaphore)


@contextmanager
def held(cluster: Cluster, consul: Path, hosts: list[Node]) -> Iterator[Callable[[], list[str]]]:
    """Let `consul lock` hold a lock at each host. Give a function that names the hosts whose holder has given up."""
    with ExitStack() as programs:
        pids = {}
        for host in hosts:
            started = cluster.fleet.directory / uuid4().hex
            lock = [f"-http-addr={host.address}:{HTTP}", started.name, f"touch {started}; exec sleep infinity"]
            command = [*inside(host.namespace), consul, "lock", *lock]
            pids[host.name] = programs.enter_context(daemon(command, started.with_suffix(".log")))
            eventually(f"the holder at {host.name} runs", PATIENCE_S, started.exists)
        yield lambda: [name for name, pid in pids.items() if not is_alive(pid)]


def _resolves(node: Node) -> bool:
    return bool(in_namespace(node.namespace, lambda: records(node.address, DNS, "web.service.consul")))


def _holding(holder: Path, contender: Path, began: float) -> Holding:
    last = float(holder.read_text().split()[-1])
    started = contender.read_text().split() if contender.exists() else []
    return Holding(
        last - began if time.time() - last > 1 else math.inf, float(started[0]) - began if started else math.inf
    )
