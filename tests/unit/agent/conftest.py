"""A whole HTTP server on port 0 over a plain Store, and a raw client in a thread."""

from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from typing import Any

import pytest

from tests.support.api.server import Api, make_api
from tests.support.real_consul import Asked, running_consul


@pytest.fixture
async def serve() -> AsyncIterator[Callable[..., Awaitable[Api]]]:
    """`make_api`, whose servers end with the test."""
    made: list[Api] = []

    async def serve(*args: Any, **parts: Any) -> Api:
        made.append(await make_api(*args, **parts))
        return made[-1]

    yield serve
    for api in made:
        await api.server.close(1.0)
        await api.agent.results.close()


@pytest.fixture
async def api(serve: Callable[..., Awaitable[Api]]) -> Api:
    return await serve()


@pytest.fixture(scope="module")
def consul() -> Iterator[Asked]:
    """A real one that all tests of a module ask."""
    with running_consul() as address:
        ask = Asked(*address)
        yield ask
        ask.close()
