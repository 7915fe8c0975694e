"""How `rostra doctor` looks for the servers."""

import asyncio
from unittest.mock import AsyncMock, Mock

from rostra.agent.config import load
from rostra.cli.doctor import servers


async def test_join_addresses_without_a_port_are_tried_at_the_agents_own(tmp_path, monkeypatch):
    ports = []

    async def discover(addresses, identity, *, port=None, **_):
        ports.append(port)
        return []

    monkeypatch.setattr(servers, "discover", discover)
    config = load([f"-data-dir={tmp_path}", "-bind=127.0.0.1", "-serf-lan-port=9301"])
    await servers._ask_all(config, None, None, (), None)
    assert ports == [9301]


async def test_server_that_times_out_after_the_handshake_is_unreachable_and_not_untrusted(monkeypatch):
    connection = Mock(dial=AsyncMock(), first_frame=asyncio.Future)
    monkeypatch.setattr(servers, "FrameConnection", lambda: connection)
    monkeypatch.setattr(servers, "peer_node", lambda _: ("id", "s1"))
    monkeypatch.setattr(servers, "ANSWER_S", 0.01)
    status = await servers._check_admission("127.0.0.1:8300", Mock(node_name="c1", node_id="id"), {})
    assert (status.unreachable, status.distrust) == ("timed out", "")
