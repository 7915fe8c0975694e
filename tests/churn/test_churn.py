"""Objects that come and go under new names leave nothing behind. See docs/contributing/test-suites.md."""

from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from functools import reduce
from operator import and_

import pytest

from tests.churn.load import Load
from tests.churn.site import Site
from tests.support.processes import HealthPage, eventually, processes

pytestmark = [pytest.mark.e2e, pytest.mark.slow]

GROWTH_MAX = 0.1
#: Less than one for each of seven rounds.
NOISE = 6
SETTLE_S = 60.0
RECOUNTS = 6
#: Longer than a chain of the retention times in `probe/low_limits.py`.
POLL_S = 2.0
#: Limited containers of varying length: the Raft log is limited in bytes, the write times cover a fixed period, and a
#: flow has a bucket for each latency.
IGNORED = {
    "s1 rostra.server items Journal._entries",
    "s1 rostra.server items RecentWrites._writes",
    "c1 agent items FlowLog._present",
}
#: The limited caches may hold one compiled ACL policy more than before, and it can have more rules than NOISE. The
#: policies themselves are still counted.
IGNORED |= {
    "c1 agent items CompiledPolicy.grants",
    "c1 agent items CompiledPolicy.listed",
    "c1 agent objects rostra.acl.rules.Grant",
}
PLANTED = {"c1 agent items rostra_planted.names", "c1 agent objects rostra_planted.Cycle"}


def count_until(site: Site, is_enough: Callable[[list[Counter[str]]], bool]) -> list[Counter[str]]:
    counts: list[Counter[str]] = []

    def count_again() -> bool:
        counts.append(site.count())
        return is_enough(counts)

    eventually("the removed objects have expired", count_again, SETTLE_S, POLL_S)
    return counts


def has_settled(counts: list[Counter[str]]) -> bool:
    tasks = [count["c1 agent objects _asyncio.Task"] for count in counts]
    return len(tasks) > 1 and tasks[-1] >= tasks[-2]


def growth_in_seven_rounds(site: Site, load: Load) -> dict[str, str]:
    """Return the counts that grow by more than GROWTH_MAX and by more than NOISE, and do not fall back."""
    before = count_until(site, has_settled)[-1]
    load.run(rounds=7)

    def grown(counts: list[Counter[str]]) -> dict[str, str]:
        return {
            name: f"{before[name]} -> {count}"
            for name, count in sorted(reduce(and_, counts).items())  # the lowest of each
            if count - before[name] > max(NOISE, GROWTH_MAX * before[name]) and name not in IGNORED
        }

    return grown(count_until(site, lambda counts: grown(counts).keys() <= PLANTED or len(counts) > RECOUNTS))


@contextmanager
def after_three_rounds(size: int, *, with_processes: bool) -> Iterator[tuple[Site, Load]]:
    with processes() as running:
        site = Site(running)
        with closing(HealthPage(site.client.host)) as app:
            load = Load(site, app, size, with_processes=with_processes)
            load.run(rounds=3)
            yield site, load


def assert_only_planted(leaks: dict[str, str]) -> None:
    assert leaks.keys() == PLANTED, "\n".join(f"{name}: {change}" for name, change in leaks.items())


@pytest.mark.long
def test_ten_rounds_leave_no_more_than_three() -> None:
    with after_three_rounds(3, with_processes=True) as (site, load):
        leaks = growth_in_seven_rounds(site, load)
    assert_only_planted(leaks)


def test_nothing_keeps_growing() -> None:
    """On a busy machine, a timer or a reconnection can raise a count once. A leak raises it each time."""
    with after_three_rounds(1, with_processes=False) as (site, load):
        leaks = growth_in_seven_rounds(site, load)
        for _ in range(2):
            if suspects := leaks.keys() - PLANTED:
                print("measuring again:", {name: leaks[name] for name in suspects})
                again = growth_in_seven_rounds(site, load)
                leaks = {name: again[name] for name in leaks if name in again}
    assert_only_planted(leaks)
