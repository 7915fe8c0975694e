"""Wait for a condition in tests that run on an event loop.

A deadline here is not a performance requirement: it is many times what an idle machine needs, and a busy machine gets
PATIENCE times as long.
"""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

from rostra.wire.errors import NoLeader, Timeout

PATIENCE = 5.0
POLL_S = 0.003


async def eventually(condition: Callable[[], Any], within_s: float = 10.0, what: str = "") -> Any:
    """The condition's first true value; it may be a plain or an async function. Raises AssertionError.

    An election under way, a row that is not there yet and a failed `assert` in the condition count as not yet.
    """
    seen: Any = "nothing"
    try:
        async with asyncio.timeout(within_s * PATIENCE):
            while True:
                try:
                    value = condition()
                    if isinstance(value, Awaitable):
                        value = await value
                    seen = value
                except (NoLeader, Timeout, AssertionError, LookupError) as e:
                    value = None
                    seen = e
                if value:
                    return value
                await asyncio.sleep(POLL_S)
    except TimeoutError:
        raise AssertionError(f"{what or condition}: not within {within_s:g} s, last seen: {seen!r}") from None
