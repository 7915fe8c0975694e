"""How `rostra doctor` looks for the servers."""

from rostra.agent.config import load
from rostra.agent.doctor import servers


async def test_join_addresses_without_a_port_are_tried_at_the_agents_own(tmp_path, monkeypatch):
    ports = []

    async def discover(addresses, identity, *, port=None, **_):
        ports.append(port)
        return []

    monkeypatch.setattr(servers, "discover", discover)
    config = load([f"-data-dir={tmp_path}", "-bind=127.0.0.1", "-serf-lan-port=9301"])
    await servers._ask_all(config, None, None, (), None)
    assert ports == [9301]
