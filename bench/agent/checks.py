"""Measure the cost of checks to a client agent: 200 HTTP checks a second, and 20 checks that run every 10 s.

    python -m bench.agent.checks [--seconds 30] [--services 200]

The checked server records when each request arrives, which gives the real intervals. CPU and memory include the agent's
child processes. Exits with 1 if a target is missed.
"""

import asyncio
import os
import sys
import threading
import time
from collections import defaultdict
from itertools import pairwise
from pathlib import Path

from bench.processes import Failure, Fleet, Node, Verdicts, eventually, guarded, parser, rss_mb

AT_REST = 20
AT_REST_EVERY_S = 10
ANSWER = b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\nConnection: close\r\n\r\nok"


class Target:
    """An HTTP server on a daemon thread that answers every check."""

    def __init__(self) -> None:
        self.asked: defaultdict[bytes, list[float]] = defaultdict(list)  # by path
        loop = asyncio.new_event_loop()
        self._server = loop.run_until_complete(asyncio.start_server(self._answer, "127.0.0.1", 0, backlog=1024))
        self.url = f"http://127.0.0.1:{self._server.sockets[0].getsockname()[1]}"
        threading.Thread(target=loop.run_forever, daemon=True).start()

    async def _answer(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            head = await reader.readuntil(b"\r\n\r\n")
            self.asked[head.split()[1]].append(time.monotonic())
            writer.write(ANSWER)
        except OSError, asyncio.IncompleteReadError:
            pass  # the check was deregistered meanwhile
        finally:
            writer.close()


def register(agent: Node, target: Target, services: int, every_s: int) -> None:
    for n in range(services):
        check = {"HTTP": f"{target.url}/{every_s}/{n}", "Interval": f"{every_s}s"}
        agent.put("/v1/agent/service/register", {"Name": f"web-{n}", "Port": 8000 + n, "Check": check})
    eventually("all pass", 60, lambda: not agent.get("/v1/health/state/critical"), every_s=0.5)
    time.sleep(2)  # exclude the work that the registrations started


def processor_s(pids: list[int]) -> float:
    fields = [Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split() for pid in pids]
    return sum(int(one[11]) + int(one[12]) for one in fields) / os.sysconf("SC_CLK_TCK")


def percent_of_a_core(agent: Node, seconds: int) -> float:
    pids = agent.tree()
    before = processor_s(pids)
    began = time.monotonic()
    time.sleep(seconds)
    return 100 * (processor_s(pids) - before) / (time.monotonic() - began)


def main() -> int:
    flags = parser(__doc__)
    flags.add_argument("--seconds", type=int, default=30, help="of each of the two measures")
    flags.add_argument("--services", type=int, default=200)
    options = flags.parse_args()
    verdicts = Verdicts("The checks of one agent")
    target = Target()
    with verdicts.kept(), Fleet(servers=1, prefix=options.network, keep=options.keep) as fleet:
        agent = fleet["c1"]
        register(agent, target, AT_REST, AT_REST_EVERY_S)
        verdicts.most(f"{AT_REST} checks at rest: processor", percent_of_a_core(agent, options.seconds), 1, "%")
        verdicts.add("  memory", f"{sum(map(rss_mb, agent.tree())):.1f} MB")
        register(agent, target, options.services, 1)
        began = time.monotonic()
        busy = percent_of_a_core(agent, options.seconds)
        runs = [[at for at in target.asked[b"/1/%d" % n] if at >= began] for n in range(options.services)]
        if (fewest := min(map(len, runs))) < max(2, options.seconds - 1):
            raise Failure(f"a check has run {fewest} times in {options.seconds} s")
        off = sorted(100 * abs(later - earlier - 1) for times in runs for earlier, later in pairwise(times))
        verdicts.most(f"{options.services} checks a second: processor", busy, 25, "%", digits=1)
        verdicts.add(f"  {len(off)} intervals are off by, p99", f"{off[len(off) * 99 // 100]:.1f} %")
        verdicts.most("  the worst", off[-1], 10, "%", digits=1)
        verdicts.add("  memory", f"{sum(map(rss_mb, agent.tree())):.1f} MB")
    return verdicts.finish()


if __name__ == "__main__":
    sys.exit(guarded(main, within_s=900))
