"""Addresses of other servers: an address that a server reported itself wins over second-hand ones."""

import asyncio
from typing import Any

import pytest

from rostra.server.node import server_pool
from rostra.server.node.server_pool import Peers
from rostra.server.raft.configuration import VOTER, Member
from rostra.wire.errors import Denied, NoLeader

S2 = Member("id-s2", "10.0.0.2", 8300, "2" * 64, "s2", VOTER)


@pytest.fixture
def dialled(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """Return the hosts in the order in which they were dialled. None responds."""
    hosts: list[str] = []

    async def dial(host: str, port: int, *_: Any, **__: Any) -> Any:
        hosts.append(host)
        raise NoLeader("nobody there")

    monkeypatch.setattr(server_pool, "dial", dial)
    return hosts


def _peers() -> Peers:
    def spawn(work: Any) -> asyncio.Task[Any]:
        work.close()
        return asyncio.get_running_loop().create_task(asyncio.sleep(0))

    peers = Peers(me="id-s1", context=lambda: None, about=dict, spawn=spawn)  # type: ignore[arg-type,return-value]
    peers.follow([S2])
    return peers


async def _dial(peers: Peers) -> None:
    with pytest.raises(NoLeader):
        await peers.dial_raft(S2)


async def test_dial_order_is_first_hand_then_second_hand_then_configured(
    dialled: list[str],
) -> None:
    peers = _peers()
    peers.hint("id-s2", "10.0.0.22", 8300)
    peers.hear_say("id-s2", "10.0.0.23", 8300)
    assert peers.where(S2) == ("10.0.0.22", 8300)
    await _dial(peers)
    assert dialled == ["10.0.0.22", "10.0.0.23", "10.0.0.2"]


async def test_stale_second_hand_address_does_not_replace_a_first_hand_one(
    dialled: list[str],
) -> None:
    peers = _peers()
    peers.hint("id-s2", "10.0.0.22", 8300)
    peers.hear_say("id-s2", "10.0.0.2", 8300)
    await _dial(peers)
    assert dialled == ["10.0.0.22", "10.0.0.2"]


async def test_second_hand_address_is_not_shared_and_is_dropped_on_failure(dialled: list[str]) -> None:
    peers = _peers()
    peers.hear_say("id-s2", "10.0.0.23", 8300)
    peers.hear_say("id-of-nobody", "10.0.0.99", 8300)
    assert peers.where(S2) == ("10.0.0.2", 8300)
    await _dial(peers)
    await _dial(peers)
    assert dialled == ["10.0.0.23", "10.0.0.2", "10.0.0.2"]


async def test_refused_server_backs_off(monkeypatch: pytest.MonkeyPatch) -> None:
    peers = _peers()
    pauses = list[float]()

    async def dial(*_: Any, **__: Any) -> Any:
        raise Denied("s1 was removed from this cluster")

    async def pause(seconds: float) -> None:
        pauses.append(seconds)
        peers.follow([S2] * (len(pauses) < 20))

    monkeypatch.setattr(server_pool, "dial", dial)
    with monkeypatch.context() as patch:
        patch.setattr(asyncio, "sleep", pause)
        await peers._keep(S2.id)
    assert pauses[0] < pauses[5] < pauses[-1] == server_pool.REFUSED_MOST_S
