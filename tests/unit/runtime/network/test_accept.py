"""Accepting by hand: what ends it, and what does not."""

import asyncio
import errno
import os
import resource
import socket

import pytest

from rostra.runtime.network import accept as accepting
from tests.support.waiting import eventually


@pytest.fixture
def listener():
    with socket.create_server(("127.0.0.1", 0)) as listener:
        listener.setblocking(False)
        yield listener


async def test_a_connection_that_comes_while_there_are_no_descriptors_is_accepted_later(listener, monkeypatch):
    said: list[str] = []
    monkeypatch.setattr(accepting._limited, "warn", lambda _, error: said.append(error))
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    with socket.create_connection(listener.getsockname()) as client:
        resource.setrlimit(resource.RLIMIT_NOFILE, (0, limits[1]))
        try:
            waiting = asyncio.create_task(accepting.accept(listener))
            await eventually(lambda: said)
        finally:
            resource.setrlimit(resource.RLIMIT_NOFILE, limits)
        accepted, host = await waiting
        with accepted:
            assert host == "127.0.0.1"
            assert accepted.getpeername() == client.getsockname()
    assert os.strerror(errno.EMFILE) in said[0]


async def test_a_closed_listener_ends_the_wait(listener):
    listener.close()
    with pytest.raises(OSError, match="Bad file descriptor"):
        await accepting.accept(listener)
