"""Starts activities at fixed intervals, and counts how they end."""

import asyncio
import itertools
from collections import Counter
from collections.abc import Awaitable, Callable, Mapping

from tests.soak.records import RecordWriter

#: One round of an activity. Its argument is the round's number, from which it derives names that were never used.
Activity = Callable[[int], Awaitable[None]]
TOTALS_EVERY_S = 10.0


async def run_activities(intervals_s: Mapping[Activity, float], records: RecordWriter, duration_s: float) -> None:
    """Start a round of each activity once per interval, and cancel them all after `duration_s`.

    Rounds overlap: one that registers a service, waits and deregisters it keeps a constant number of services alive.
    """
    done = Counter({activity.__name__: 0 for activity in intervals_s})
    failed = Counter[str]()

    async def one_round(activity: Activity, number: int) -> None:
        try:
            await activity(number)
            done[activity.__name__] += 1
        except Exception as error:
            failed[activity.__name__] += 1
            records.write("failure", activity=activity.__name__, error=repr(error)[:400])

    async def repeat(activity: Activity, interval_s: float) -> None:
        for number in itertools.count():
            await asyncio.sleep(interval_s)
            group.create_task(one_round(activity, number))

    try:
        async with asyncio.timeout(duration_s), asyncio.TaskGroup() as group:
            for activity, interval_s in intervals_s.items():
                group.create_task(repeat(activity, interval_s))
            while True:
                await asyncio.sleep(TOTALS_EVERY_S)
                records.write("totals", done=done, failed=failed)
    except TimeoutError:
        records.write("totals", done=done, failed=failed)
        records.write("end")
