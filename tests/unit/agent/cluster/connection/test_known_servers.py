"""The list of servers that an agent keeps and gives to joining nodes."""

import asyncio
from pathlib import Path
from typing import Any

import pytest

from rostra.agent.cluster.connection.known_servers import KnownServers
from rostra.wire.errors import NoLeader
from tests.support.waiting import eventually


class Session:
    """One that lasts: nobody connects again."""

    def __init__(self) -> None:
        self.keys: list[str] = ["k1"]
        self.is_away = False

    async def call(self, kind: str, args: dict[str, Any], **_: Any) -> Any:
        assert kind == "servers"
        if self.is_away:
            raise NoLeader
        return [{"host": "10.0.0.1", "port": 8300, "key_hash": key, "id": "i", "name": "n"} for key in self.keys]


@pytest.fixture
def session() -> Session:
    return Session()


def keys(known: KnownServers) -> list[str]:
    return [server.key_hash for server in known.remembered()]


async def test_replaced_servers_new_key_is_learned_without_reconnecting(session: Session) -> None:
    known = KnownServers(None, every_s=0.01)  # type: ignore[arg-type]
    keeping = asyncio.create_task(known.keep(session))
    await eventually(lambda: keys(known) == ["k1"])
    session.keys = ["k2"]
    await eventually(lambda: keys(known) == ["k2"])
    session.is_away = True
    await asyncio.sleep(0)
    assert keys(known) == ["k2"]
    keeping.cancel()


async def test_the_servers_are_remembered_for_the_next_start(session: Session, tmp_path: Path) -> None:
    path = tmp_path / "servers.json"
    await KnownServers(path).learn(session)  # type: ignore[arg-type]
    assert keys(KnownServers(path)) == ["k1"]  # type: ignore[arg-type]
    for damaged in ("", "{", '[{"host": 1}]'):
        path.write_text(damaged)
        assert keys(KnownServers(path)) == []  # type: ignore[arg-type]


async def test_list_is_refreshed_often_until_it_has_three_servers(session, monkeypatch):
    pauses = []

    async def add_server(pause_s):
        pauses.append(pause_s)
        if len(session.keys) == 3:
            raise asyncio.CancelledError
        session.keys.append(f"added-{len(pauses)}")

    known = KnownServers(None)
    await known.learn(session)
    with monkeypatch.context() as patch:
        patch.setattr(asyncio, "sleep", add_server)
        with pytest.raises(asyncio.CancelledError):
            await known.keep(session)

    assert pauses == [5, 5, 60]
