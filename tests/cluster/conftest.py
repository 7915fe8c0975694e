"""Chooses the event loop of each test. A module with `USES_UVLOOP = True` runs on the loop of a real server."""

import asyncio

import uvloop


def pytest_asyncio_loop_factories(item):
    library = uvloop if getattr(item.module, "USES_UVLOOP", False) else asyncio
    return {library.__name__: library.new_event_loop}
