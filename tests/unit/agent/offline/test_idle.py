"""The events that end the long pause between the polls of an idle agent's offline state."""

import pytest

from rostra.agent.cluster.contact import CUT_OFF_S, Phase
from rostra.agent.offline import state
from rostra.server.state.discovery.catalog import Register
from rostra.server.state.discovery.health import ServiceInstances
from rostra.server.state.key_value.kv import ListKeys, SetKey
from tests.support.offline_host import WITH_KEYS, TokenServers, keys_for, running
from tests.support.waiting import eventually


@pytest.fixture(autouse=True)
def endless_pause(short_pauses, monkeypatch):
    monkeypatch.setattr(state, "IDLE_POLL_S", 1e9)


async def until_asleep(host):
    offline = host.offline
    await eventually(lambda: offline._is_idle() and not offline._has_work.is_set())


async def test_lost_leader_is_noticed_and_followed_until_it_returns(tmp_path, servers):
    async with running(tmp_path, servers) as host:
        outage = host.offline.outage
        await until_asleep(host)
        servers.contact.leader_lost()
        await eventually(lambda: outage.phase is Phase.FAILING_OVER)
        servers.now_s += CUT_OFF_S + 0.1
        await eventually(lambda: outage.phase is Phase.CUT_OFF)
        servers.contact.leader_reported()
        await eventually(lambda: outage.phase is Phase.CURRENT)


async def test_failed_connection_attempt_is_noticed(tmp_path, servers):
    async with running(tmp_path, servers) as host:
        await until_asleep(host)
        servers.disconnect()
        await eventually(lambda: host.offline.outage.phase is Phase.OUTAGE)


async def test_live_read_is_stored(tmp_path, servers):
    servers.apply(Register("n1", address="10.0.0.1", service={"name": "db"}))
    query = ServiceInstances("db")
    async with running(tmp_path, servers, offline_http=True) as host:
        rows = await host.results.fetch(query, token="")
        await until_asleep(host)
        host.offline.reads.note(query, "", rows)
        await eventually(lambda: keys_for(host, query, ""))


async def test_keys_are_stored_for_a_new_token(tmp_path):
    servers = TokenServers()
    servers.apply(SetKey("config/key", b"1"))
    servers.grant("a", ("key", "config/", True, "list"))
    async with running(tmp_path, servers, **WITH_KEYS) as host:
        await until_asleep(host)
        host.offline.tokens.note_presented("a")
        await eventually(lambda: keys_for(host, ListKeys("config/"), "a"))
