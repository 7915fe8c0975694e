"""The sessions of a node that has failed."""

import math
import uuid
from pathlib import Path
from typing import Any

import pytest

from rostra.server.leader import duties, failed_sessions, failure_detector, node_health, session_timeouts
from rostra.server.state.key_value.kv import SetKey
from rostra.server.state.key_value.session import CreateSession
from rostra.server.state.membership.cluster import BindNode
from rostra.server.state.membership.departure import RecordUsage
from rostra.server.state.membership.failure import EndFailedSessions
from rostra.server.wiring.server import Server
from rostra.wire.conventions.semaphore import SEMAPHORE_FLAGS
from rostra.wire.errors import BadRequest
from rostra.wire.feature_level import LEVEL
from rostra.wire.methods.members import MEMBER_USAGE
from tests.support.servers import Cluster
from tests.support.waiting import eventually

pytestmark = [pytest.mark.slow, pytest.mark.cluster]

LONG_MS = 300_000


@pytest.fixture(autouse=True)
def impatient(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(duties, "TICK_S", 0.02)
    monkeypatch.setattr(session_timeouts, "SESSION_FAILURE_DEFAULT_S", 0.2)
    for name in ("ROUND_S", "VERDICT_S", "RETRY_S", "SILENT_S"):
        monkeypatch.setattr(failure_detector, name, 0.02)


def check_of(server: Server, name: str) -> Any:
    return server.node.tables.checks.rows[name, "serfHealth"]


def sessions(server: Server) -> set[str]:
    return set(server.node.store.tables.sessions.rows)


async def enrol(server: Server, name: str, timeout_ms: int = 0) -> None:
    """Add a node that answers no probe, with a session of the same name. It fails once `GRACE_S` is 0."""
    node = server.node
    await node.own_write(
        BindNode(name=name, key_hash=name, role="client", address="127.0.0.1", node_id=str(uuid.uuid4()), serf_port=1)
    )
    await node.own_write(RecordUsage(name, name, session_failure_timeout_ms=timeout_ms))
    await eventually(lambda: check_of(server, name))
    await node.own_write(CreateSession(name, name))


@pytest.mark.smoke
async def test_session_outlasts_the_failure_until_its_nodes_timeout(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with Cluster(tmp_path, 1) as cluster:
        server = await cluster.leading()
        await enrol(server, "patient", LONG_MS)
        await enrol(server, "usual")
        await server.node.own_write(CreateSession("unrenewed", "patient", ttl_ms=1))
        await server.node.own_write(CreateSession("semaphore", "usual", lock_delay_ms=60_000))
        await server.node.own_write(SetKey("job/semaphore", b"", flags=SEMAPHORE_FLAGS, acquire="semaphore"))
        await server.node.own_write(CreateSession("brief semaphore", "usual", lock_delay_ms=300))
        await server.node.own_write(SetKey("job/brief", b"", flags=SEMAPHORE_FLAGS, acquire="brief semaphore"))
        await server.node.own_write(SetKey("lock", b"", acquire="usual"))

        monkeypatch.setattr(failure_detector, "GRACE_S", 0.0)

        await eventually(lambda: check_of(server, "patient").status == "critical")
        await eventually(lambda: sessions(server) == {"patient", "unrenewed"})
        assert server.node.is_lock_delayed("job/semaphore")
        assert server.node.is_lock_delayed("lock")
        assert server.node.store.tables.past_holds.rows["lock"].why == "check-critical"
        member = server.node.tables.members.rows["patient"]
        assert "has sessions" in await server.parts.enrolment.sign_of_life(member)


async def test_only_silence_that_lasts_until_the_loss_shortens_the_closed_time(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(node_health, "BACK_S", 0.0)  # a node stays failed although it is heard
    async with Cluster(tmp_path, 1) as cluster:
        server = await cluster.leading()
        node = server.node
        health = server.parts.leader.health
        for name in ("returning", "silent", "expiring"):
            await enrol(server, name, LONG_MS)
        await node.own_write(CreateSession("unrenewed", "expiring", ttl_ms=100_000, node_checks=()))
        for session in ("returning", "silent", "unrenewed"):
            await node.own_write(SetKey(session, b"", acquire=session))
        monkeypatch.setattr(failure_detector, "GRACE_S", 0.0)
        await eventually(lambda: check_of(server, "returning").status == check_of(server, "silent").status != "passing")
        monkeypatch.setattr(failed_sessions, "failure_timeout_s", lambda member: math.inf)
        health._liveness.since -= 1000
        health._liveness.heard_at.clear()

        health.heard([("returning", "")])  # just after the leader has decided
        for name in ("returning", "silent"):
            assert await node.own_write(EndFailedSessions(name, check_of(server, name).modify_index, (name,)))
        node.session_seen["unrenewed"] -= 1000

        await eventually(lambda: 0 < node.closed_s("silent") <= 15)
        await eventually(lambda: 0 < node.closed_s("unrenewed") <= 15)
        assert node.closed_s("returning") > 200


async def test_late_end_of_sessions_spares_a_node_that_has_returned(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with Cluster(tmp_path, 1) as cluster:
        server = await cluster.leading()
        await enrol(server, "a1", LONG_MS)
        monkeypatch.setattr(failure_detector, "GRACE_S", 0.0)
        await eventually(lambda: check_of(server, "a1").status == "critical")
        failed_index = check_of(server, "a1").modify_index

        server.parts.leader.health.heard([("a1", "")])
        await eventually(lambda: check_of(server, "a1").modify_index > failed_index)

        assert await server.node.own_write(EndFailedSessions("a1", failed_index, ("a1",))) is False
        assert sessions(server) == {"a1"}


async def test_next_leader_applies_the_same_timeouts(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with Cluster(tmp_path) as cluster:
        first = await cluster.leading()
        await eventually(lambda: first.node.level.in_force == LEVEL)
        await enrol(first, "patient", LONG_MS)
        await enrol(first, "usual")
        monkeypatch.setattr(session_timeouts, "SESSION_FAILURE_DEFAULT_S", 200.0)
        monkeypatch.setattr(failure_detector, "GRACE_S", 0.0)
        await eventually(lambda: {check_of(first, name).status for name in sessions(first)} == {"critical"})

        await cluster.stop(first.settings.node_name)
        monkeypatch.setattr(session_timeouts, "SESSION_FAILURE_DEFAULT_S", 0.2)

        second = await cluster.leading()
        await eventually(lambda: sessions(second) == {"patient"})


async def test_timeout_is_stored_and_confirmed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with Cluster(tmp_path, 1) as cluster:
        server = await cluster.leading()
        usage = {"tokens": [], "reconnect_timeout_ms": 0, "session_failure_timeout_ms": 30_000}
        assert tuple(await cluster.call(MEMBER_USAGE, usage)) == (30_000,)
        assert server.node.tables.members.rows["s1"].session_failure_timeout_ms == 30_000
        with pytest.raises(BadRequest, match="between 4000 and"):
            await cluster.call(MEMBER_USAGE, usage | {"session_failure_timeout_ms": 3999})
        await enrol(server, "usual")
        monkeypatch.setattr(failure_detector, "GRACE_S", 0.0)
        await eventually(lambda: not sessions(server))
