"""A wait that loses a race leaves no reference cycle, which a large agent would never collect."""

import asyncio
import gc
import weakref

from rostra.agent.proxies.envoy.supervision.succession import _first


async def test_task_that_is_cancelled_in_asyncio_wait_is_freed_without_a_collection():
    async def lose():
        references.append(weakref.ref(asyncio.current_task()))
        await asyncio.wait([asyncio.Future()])

    references = []
    gc.disable()
    try:
        await _first(lose(), asyncio.sleep(0))
        await asyncio.sleep(0)  # the loop's handle of this step still has the results
        assert references[0]() is None
    finally:
        gc.enable()
