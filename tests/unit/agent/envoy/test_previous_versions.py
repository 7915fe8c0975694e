"""The previous version of a rejected resource outlasts what a draining Envoy says about it."""

from rostra.agent.envoy import previous_versions
from rostra.agent.envoy.previous_versions import PreviousVersions
from rostra.agent.envoy.rejections import Rejections
from rostra.agent.xds.session import Asked, Encoded, Session
from rostra.agent.xds.shapes import LISTENERS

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


async def test_draining_process_that_acknowledges_every_listener_removes_nothing(tmp_path):
    path = tmp_path / "previous"
    previous = PreviousVersions(path)
    await rejecting_stream(previous)
    after_restart = PreviousVersions(path)

    for known in (previous, after_restart):
        await Stream(known).answer(BAD)

        assert await stored(path) == ["good"]


async def test_previous_version_is_removed_some_time_after_the_correction(tmp_path, monkeypatch):
    path = tmp_path / "previous"
    stream = await rejecting_stream(PreviousVersions(path))
    await stream.answer(Encoded("corrected", b""))

    monkeypatch.setattr(previous_versions, "KEPT_S", 0)
    await stream.advance()

    assert not path.exists()


async def test_previous_version_of_a_deleted_resource_is_removed_at_once(tmp_path):
    path = tmp_path / "previous"
    stream = await rejecting_stream(PreviousVersions(path))

    await stream.answer(None)

    assert not path.exists()
