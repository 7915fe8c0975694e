"""Input for the byte streams between agents and servers."""

from collections.abc import AsyncIterator


async def pieces(data: bytes, size: int = 50_000) -> AsyncIterator[bytes]:
    for at in range(0, len(data), size):
        yield data[at : at + size]
