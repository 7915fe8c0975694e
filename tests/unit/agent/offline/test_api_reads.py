"""The services and keys that an agent stores for its HTTP API, and what each token gets of them."""

import pytest

from rostra.agent.cluster.contact import ELECTION_S, Phase
from rostra.agent.offline import api_watches, tokens
from rostra.runtime.observability import conditions
from rostra.server.state.discovery.catalog import Register, ServiceNames
from rostra.server.state.discovery.health import ServiceInstances
from rostra.server.state.key_value.kv import DeleteKey, GetKey, ListKeys, SetKey
from rostra.wire.errors import Denied, NoLeader
from tests.support.offline_host import WITH_KEYS, TokenServers, keys_for, present, running
from tests.support.waiting import eventually

ALL = ListKeys("config/")


@pytest.fixture
def servers():
    servers = TokenServers()
    for name in "ab":
        servers.apply(SetKey(f"config/{name}/key", b"1"))
        servers.grant(name, ("key", f"config/{name}/", True, "list"))
    servers.grant("all", *((resource, "", True, "read") for resource in ("key", "node", "service")))
    return servers


def problems():
    return " ".join(condition.problem for condition in conditions.current())


async def read_live(host, query, token):
    host.offline.reads.note(query, token, await host.results.fetch(query, token=token))
    host.offline.poll()


@pytest.mark.parametrize("known", [("a", "b"), ("all", "a", "b")])
async def test_each_token_gets_exactly_its_own_keys(tmp_path, servers, known):
    async with running(tmp_path, servers, **WITH_KEYS) as host:
        await present(host, ALL, *known)
    servers.disconnect()
    async with running(tmp_path, servers, **WITH_KEYS) as host:
        assert [keys_for(host, ALL, token) for token in ("a", "b", "")] == [["config/a/key"], ["config/b/key"], []]
        assert keys_for(host, GetKey("config/a/missing"), "a") == []
        with pytest.raises(Denied, match="key:read"):
            keys_for(host, GetKey("config/b/key"), "a")
        host.later_s = 169 * 3600
        with pytest.raises(NoLeader, match="max_age"):
            host.offline.reads.answer(ALL, "a")


async def test_a_record_from_before_a_grant_gives_no_false_404(tmp_path, servers):
    async with running(tmp_path, servers, **WITH_KEYS) as host:
        await present(host, ALL, "a")
        servers.disconnect()
        wider = servers.states["a"]._replace(can=servers.states["b"].can)
        host.offline.tokens.put("a", wider)
        assert keys_for(host, GetKey("config/b/key"), "a") is None


async def test_other_tokens_take_over_when_the_storing_token_is_deleted(tmp_path, servers):
    async with running(tmp_path, servers, **WITH_KEYS) as host:
        await present(host, ALL, "all", "a")
        del servers.states["all"]
        servers.reconnect()
        await eventually(lambda: "all" not in host.offline.tokens.readers())
        servers.apply(SetKey("config/a/later", b""))
        await eventually(lambda: keys_for(host, ALL, "a") == ["config/a/key", "config/a/later"])


async def test_a_refusal_survives_a_restart_although_the_leader_was_lost_at_once(tmp_path, servers):
    async with running(tmp_path, servers, **WITH_KEYS) as host:
        await present(host, ALL, "all", "a")
        servers.disconnect()
        await host.offline.tokens.commit_refusal("a", is_unknown=True)
    async with running(tmp_path, servers, **WITH_KEYS) as host:
        with pytest.raises(Denied, match="ACL not found"):
            keys_for(host, ALL, "a")


async def test_a_token_that_may_not_list_the_tree_keeps_what_it_has_read(tmp_path, servers):
    servers.grant("a", ("key", "config/a/", True, "list"), lists_keys=True)
    servers.grant("", lists_keys=True)
    async with running(tmp_path, servers, **WITH_KEYS) as host:
        await read_live(host, ListKeys("config/a/"), "a")
        await present(host, ListKeys("config/a/"), "a")
        await eventually(lambda: host.offline.reads.watches.keys.records)
    servers.disconnect()
    async with running(tmp_path, servers, **WITH_KEYS) as host:
        assert keys_for(host, ListKeys("config/a/"), "a") == ["config/a/key"]


@pytest.mark.parametrize(("limit", "value"), [("TREE_KEYS_MAX", 2), ("TREE_BYTES_MAX", 100)])
async def test_a_tree_past_its_limit_is_reported_and_not_served(tmp_path, servers, monkeypatch, limit, value):
    monkeypatch.setattr(api_watches, limit, value)
    async with running(tmp_path, servers, **WITH_KEYS) as host:
        await present(host, ALL, "all")
        servers.apply(SetKey("config/large", bytes(100)))
        await eventually(lambda: 'the prefix "config/" has more than' in problems())
        with pytest.raises(NoLeader, match="none of its keys"):
            host.offline.reads.answer(GetKey("config/a/key"), "all")
        servers.apply(DeleteKey("config/large"))
        await eventually(lambda: keys_for(host, ALL, "all"))


async def test_a_removed_prefix_leaves_the_disk_at_the_next_start(tmp_path, servers):
    async with running(tmp_path, servers, **WITH_KEYS) as host:
        await present(host, ALL, "all")
    servers.disconnect()
    for settings in ({"acl_enabled": True}, WITH_KEYS):
        async with running(tmp_path, servers, **settings) as host:
            assert not host.offline.reads.watches.keys.records


async def test_an_answer_is_not_older_than_a_live_read(tmp_path, servers, monkeypatch):
    async with running(tmp_path, servers, **WITH_KEYS) as host:
        await present(host, ALL, "all")
        monkeypatch.setattr(servers, "_tell_watches", lambda applied: None)
        servers.apply(SetKey("config/new", b""))
        servers.apply(Register("far", address="10.0.0.1", service={"name": "db"}))
        await read_live(host, GetKey("config/new"), "all")
        await read_live(host, ServiceInstances("db"), "all")
        servers.disconnect()
        host.offline.poll()
        assert keys_for(host, GetKey("config/new"), "all") == ["config/new"]
    async with running(tmp_path, servers, **WITH_KEYS) as host:
        assert keys_for(host, ServiceInstances("db"), "all") == [("far", "db")]


async def test_a_large_local_service_is_watched_only_if_it_is_read(tmp_path, servers, monkeypatch):
    monkeypatch.setattr(api_watches, "OWN_INSTANCES_MAX", 0)
    servers.apply(Register("far", address="10.0.0.1", service={"name": "db"}))
    async with running(tmp_path, servers, token="all", acl_enabled=True) as host:
        stored = host.offline.reads.watches
        await host.local.register_service({"Name": "db"})
        await eventually(lambda: stored.catalog.records and not stored.watches)
        await read_live(host, ServiceInstances("db"), "all")
        await eventually(lambda: all(record.rows for record in stored.catalog.records.values()))


async def test_tokens_past_the_limit_are_reported_and_replace_none_in_use(tmp_path, servers, monkeypatch):
    monkeypatch.setattr(tokens, "RECENT_MAX", 1)
    async with running(tmp_path, servers, **WITH_KEYS) as host:
        await present(host, ALL, "a")
        host.offline.tokens.note_presented("b")
        await eventually(lambda: "at most 1 presented tokens" in problems())
        assert keys_for(host, ALL, "a")


async def test_stored_reads_need_a_known_token_once_the_servers_turn_acls_on(tmp_path, servers):
    async with running(tmp_path, servers, offline_http=True) as host:
        await eventually(lambda: keys_for(host, ServiceNames(), "any") is not None)
        host.offline.use_acls(True)
        assert keys_for(host, ServiceNames(), "any") is None


async def test_stored_state_follows_the_phase_of_the_contact(tmp_path, servers):
    async with running(tmp_path, servers) as host:
        servers.contact.leader_lost()
        for seconds, expected in ((ELECTION_S, Phase.CUT_OFF), (6.9, Phase.OUTAGE), (11, Phase.LONG_OUTAGE)):
            servers.now_s = seconds
            host.offline.poll()
            assert host.offline.outage.phase is expected
