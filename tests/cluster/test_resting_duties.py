"""When a duty of the leader rests, and what ends its rest."""

import uuid

import pytest

from rostra.server.leader import duties
from rostra.server.state.key_value.kv import SetKey
from rostra.server.state.key_value.session import CreateSession
from rostra.wire.errors import NoLeader
from tests.support.servers import Cluster
from tests.support.waiting import eventually

pytestmark = pytest.mark.cluster

DUTY = "history pruning"


@pytest.fixture
async def server(tmp_path, monkeypatch):
    """The only server of a cluster. All its duties that may rest do so, without a time limit."""
    monkeypatch.setattr(duties, "TICK_S", 0.02)
    monkeypatch.setattr(duties, "RESTING_TICKS", 10**10)
    async with Cluster(tmp_path, 1) as cluster:
        server = cluster.servers["s1"]
        await until_resting(server)
        yield server


async def until_resting(server):
    leader = server.parts.leader

    def awake():
        return {name for name in leader._duties if leader._resting.get(name) != leader._progress()}

    await eventually(lambda: awake() == {"failure detection"})


def count_rounds(server, *results):
    """Replace a duty by one that returns or raises `results` in turn, and then rests. Return its rounds' indexes."""
    rounds = []
    remaining = list(results)

    async def duty():
        rounds.append(server.node.store.index)
        result = remaining.pop(0) if remaining else None
        if isinstance(result, Exception):
            raise result
        return result

    server.parts.leader._duties[DUTY] = duty
    return rounds


async def test_change_of_the_state_ends_a_rest(server):
    rounds = count_rounds(server)
    await server.node.own_write(SetKey("a", b""))
    await until_resting(server)
    assert rounds == [server.node.store.index]


@pytest.mark.parametrize("result", [True, NoLeader()])
async def test_duty_that_needs_a_tick_or_has_failed_does_not_rest(server, result):
    rounds = count_rounds(server, result, result)
    server.parts.leader.wake()
    await eventually(lambda: len(rounds) == 3)


async def test_rest_ends_without_any_event(server, monkeypatch):
    monkeypatch.setattr(duties, "RESTING_TICKS", 2)
    rounds = count_rounds(server)
    server.parts.leader.wake()
    await eventually(lambda: len(rounds) >= 3)


async def test_sessions_are_renewed_and_expire_without_a_change_of_the_state(server):
    node = server.node
    leader = server.parts.leader
    session_id = str(uuid.uuid4())
    await node.own_write(CreateSession(id=session_id, node="s1", ttl_ms=10_000, node_checks=()))
    await eventually(lambda: leader._resting.get(DUTY) == leader._progress())
    await eventually(lambda: "sessions of failed nodes" not in leader._resting)  # it may wake a tick later
    created_index = node.store.session_seen(session_id)

    leader.sessions.renew(session_id)
    await eventually(lambda: node.store.session_seen(session_id) > created_index)
    await eventually(lambda: leader._resting.get(DUTY) == leader._progress())
    assert "sessions of failed nodes" not in leader._resting

    node.session_seen[session_id] -= 100
    await eventually(lambda: not node.tables.sessions.rows)
    await until_resting(server)
