"""The previous version of a rejected resource outlasts what a draining Envoy says about it."""

import asyncio
import threading

from rostra.agent.proxies.envoy import previous_versions
from rostra.agent.proxies.envoy.previous_versions import PreviousVersions
from rostra.agent.proxies.envoy.rejections import Rejections
from rostra.agent.proxies.xds.session import Asked, Encoded, Session
from rostra.agent.proxies.xds.shapes import LISTENERS
from tests.support.waiting import eventually

KEY = LISTENERS, "ingress:127.0.0.1:80"
GOOD = Encoded("good", b"", body={"name": KEY[1]})
BAD = Encoded("bad", b"")


class Stream:
    def __init__(self, previous):
        self.session = Session(is_delta=True)
        self.session.unknown = ()
        self.session.receive(Asked(LISTENERS), 0)
        self.rejections = Rejections(self.session, previous)

    async def answer(self, version, error=""):
        self.session.want({KEY: version}, 0)
        for update in self.session.updates(0):
            self.session.receive(Asked(LISTENERS, update.nonce, error), 0)
        await self.advance()

    async def advance(self):
        await self.rejections.advance(lambda _key: None, self._send)

    async def _send(self, update):
        self.session.receive(Asked(LISTENERS, update.nonce), 0)


async def rejecting_stream(previous):
    stream = Stream(previous)
    await stream.answer(GOOD)
    await stream.answer(BAD, "rejected")
    return stream


async def stored(path):
    previous = PreviousVersions(path)
    await previous.load()
    return [one.version for one in previous.versions.values()]


async def becomes_stored(path, versions):
    async def is_stored():
        return await stored(path) == versions

    await eventually(is_stored)


async def test_draining_process_that_acknowledges_every_listener_removes_nothing(tmp_path):
    path = tmp_path / "previous"
    previous = PreviousVersions(path)
    await rejecting_stream(previous)
    await becomes_stored(path, ["good"])
    after_restart = PreviousVersions(path)

    for known in (previous, after_restart):
        await Stream(known).answer(BAD)

        assert [one.version for one in known.versions.values()] == ["good"]


async def test_previous_version_is_removed_some_time_after_the_correction(tmp_path, monkeypatch):
    path = tmp_path / "previous"
    stream = await rejecting_stream(PreviousVersions(path))
    await becomes_stored(path, ["good"])
    await stream.answer(Encoded("corrected", b""))

    monkeypatch.setattr(previous_versions, "KEPT_S", 0)
    await stream.advance()

    await eventually(lambda: not path.exists())


async def test_previous_version_of_a_deleted_resource_is_removed_at_once(tmp_path):
    path = tmp_path / "previous"
    stream = await rejecting_stream(PreviousVersions(path))
    await becomes_stored(path, ["good"])

    await stream.answer(None)

    await eventually(lambda: not path.exists())


async def test_hung_disk_does_not_stop_the_stream_and_gets_the_latest_versions_afterwards(tmp_path, monkeypatch):
    path = tmp_path / "previous"
    disk_works = threading.Event()
    write = previous_versions.write_durably

    def write_when_the_disk_works(*arguments):
        disk_works.wait()
        write(*arguments)

    monkeypatch.setattr(previous_versions, "write_durably", write_when_the_disk_works)
    try:
        async with asyncio.timeout(5):
            stream = await rejecting_stream(PreviousVersions(path))
            await stream.answer(GOOD._replace(version="newer"))
            await stream.answer(Encoded("also bad", b""), "rejected")
    finally:
        disk_works.set()

    await becomes_stored(path, ["newer"])
