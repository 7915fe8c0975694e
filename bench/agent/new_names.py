"""An agent's memory and longest pause while clients send `?cached` reads of ever new service names.

python -m bench.agent.new_names [--reads 104000]

Each read starts a watch and caches a result, so both caches fill and then evict. Meanwhile, a DNS query is sent every
5 ms. Its longest wait includes any pause of the agent. The CPU time of the agent during one wait depends less on the
machine's load.
"""

import asyncio
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

from bench.processes import DNS, HTTP, Failure, Fleet, Node, Verdicts, cpu_s, guarded, parser, rss_mb
from tests.support import dns_client
from tests.support.distinct_requests import get, send_http

#: From docs/reference/limits.md.
AGENT_GROWTH_MIB = 256
SERVER_GROWTH_MIB = 64
PAUSE_MS = 100
BATCH = 4000
CLIENTS = 4


def longest_pause(agent: Node, done: threading.Event) -> tuple[float, float]:
    """Return the longest wait for DNS, and the most CPU time that the agent used during one, in seconds."""
    pids = agent.tree()[:1]
    wait_s = busy_s = 0.0
    while not done.wait(0.005):
        began = time.monotonic()
        used = cpu_s(pids)
        dns_client.query(agent.address, DNS, "consul.service.consul")
        wait_s = max(wait_s, time.monotonic() - began)
        busy_s = max(busy_s, cpu_s(pids) - used)
    return wait_s, busy_s


def read_names(agent: Node, numbers: range) -> None:
    target = SimpleNamespace(host=agent.address, ports=SimpleNamespace(http=HTTP))
    requests = (get(f"/v1/health/service/new-{n}?cached", f"X-Consul-Token: {agent.token}\r\n") for n in numbers)
    statuses = asyncio.run(send_http(target, requests, CLIENTS))
    if set(statuses) != {"200"}:
        raise Failure(f"reads failed: {dict(statuses)}")


def main() -> int:
    arguments = parser(__doc__)
    arguments.add_argument("--reads", type=int, default=104_000, help="the number of names (default 104000)")
    options = arguments.parse_args()
    tokens = dict.fromkeys(("initial_management", "agent", "dns"), "management")
    settings = {"acl": {"enabled": True, "default_policy": "deny", "tokens": tokens}}
    fleet = Fleet(servers=1, prefix=options.network, extra=settings, keep=options.keep, token=tokens["agent"])
    with fleet, ThreadPoolExecutor() as threads:
        agent = fleet["c1"]
        pids = [agent.tree()[0], fleet["s1"].tree()[1]]
        dns_client.query(agent.address, DNS, "consul.service.consul")
        peaks = at_start = [rss_mb(pid) for pid in pids]
        done = threading.Event()
        pause = threads.submit(longest_pause, agent, done)
        try:
            for first in range(0, options.reads, BATCH):
                numbers = range(first, min(first + BATCH, options.reads))
                used = cpu_s(pids[:1])
                read_names(agent, numbers)
                each_ms = 1000 * (cpu_s(pids[:1]) - used) / len(numbers)
                peaks = [max(peak, rss_mb(pid)) for peak, pid in zip(peaks, pids)]
                print(f"{numbers.stop} reads: {rss_mb(pids[0]):.0f} MiB, {each_ms:.2f} ms of CPU each", flush=True)
        finally:
            done.set()
        wait_s, busy_s = pause.result()
    verdicts = Verdicts(f"{options.reads} cached reads of new names")
    verdicts.most("growth of the agent", peaks[0] - at_start[0], AGENT_GROWTH_MIB, "MiB", digits=0)
    verdicts.most("growth of the server process", peaks[1] - at_start[1], SERVER_GROWTH_MIB, "MiB", digits=0)
    verdicts.most("longest DNS query", 1000 * wait_s, PAUSE_MS, "ms", digits=0)
    verdicts.most("most CPU time of the agent during one", 1000 * busy_s, PAUSE_MS, "ms", digits=0)
    return verdicts.finish()


if __name__ == "__main__":
    sys.exit(guarded(main, within_s=1800))
