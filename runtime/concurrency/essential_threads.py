"""The threads of essential work: health checks, certificates, ACL policies and the configuration of proxies.

`asyncio.to_thread` has few threads, and a hung disk or large downloads can occupy them all. Essential work therefore
has its own. Nothing that writes to a disk may use them.
"""

import asyncio
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial

_POOL = ThreadPoolExecutor(thread_name_prefix="essential")


def in_essential_thread[**P, T](work: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> asyncio.Future[T]:
    """Call `work` in a thread for which no optional work competes."""
    return asyncio.get_running_loop().run_in_executor(_POOL, partial(work, *args, **kwargs))
