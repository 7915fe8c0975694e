"""Background load that is measured in calls, so that a slow machine makes a test longer and not weaker."""

import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

from tests.support.processes import eventually


@contextmanager
def repeating(*steps: Callable[[], object], pause_s: float) -> Iterator[Callable[[int], None]]:
    """Repeat each step in its own thread, from before the block until after it. An exception in a step fails the test.

    Yields a function that waits until each step has finished that many more times.
    """
    is_over = threading.Event()
    finished = [0] * len(steps)

    def repeat(index: int) -> None:
        while not is_over.is_set():
            steps[index]()
            finished[index] += 1
            is_over.wait(pause_s)
        steps[index]()

    def wait_for(count: int) -> None:
        wanted = [done + count for done in finished]

        def is_reached() -> bool:
            return any(loop.done() for loop in loops) or all(done >= goal for done, goal in zip(finished, wanted))

        eventually(f"{count} more rounds of load", is_reached, 60)
        for loop in loops:
            if loop.done():
                loop.result()

    with ThreadPoolExecutor(len(steps)) as pool:
        try:
            loops = [pool.submit(repeat, index) for index in range(len(steps))]
            eventually("the load begins", lambda: all(finished) or any(loop.done() for loop in loops), 60)
            yield wait_for
        finally:
            is_over.set()
    for loop in loops:
        loop.result()
