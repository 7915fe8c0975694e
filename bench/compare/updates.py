"""Check updates at a fixed rate, as the background of another load."""

import http.client
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from dataclasses import dataclass
from random import Random

from bench.compare import teams
from bench.compare.loads import Items, check_updates
from bench.processes import HTTP


@dataclass(slots=True)
class Updates:
    """Counts of updates: those acknowledged, those that failed, and those that were due but not sent."""

    done: int = 0
    failed: int = 0
    late: int = 0


@contextmanager
def steady_updates(address: str, per_s: int, seed: str) -> Iterator[Updates]:
    """Send `per_s` updates a second, from all teams in turn. The counts are complete after the block."""
    total = Updates()
    stop = threading.Event()
    started = time.monotonic()

    def send(team: int) -> Updates:
        counts = Updates()
        due = started + team / per_s
        requests = check_updates(Items(teams.SERVICES))(team, Random(f"{seed} {team}"))
        with closing(http.client.HTTPConnection(address, HTTP, timeout=30)) as connection:
            while not stop.wait(max(0, due - time.monotonic())):
                connection.request(*next(requests), {"X-Consul-Token": teams.TOKENS[team]})
                response = connection.getresponse()
                response.read()
                counts.done += response.status == 200
                counts.failed += response.status != 200
                due += teams.TEAMS / per_s
        counts.late = max(0, int((stopped - due) * per_s / teams.TEAMS))
        return counts

    with ThreadPoolExecutor(teams.TEAMS) as pool:
        results = pool.map(send, range(teams.TEAMS))
        try:
            yield total
        finally:
            stopped = time.monotonic()
            stop.set()
        for counts in results:
            total.done += counts.done
            total.failed += counts.failed
            total.late += counts.late
