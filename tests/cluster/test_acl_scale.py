"""Large policies, and the work that an ACL change causes for tokens that it does not concern."""

import asyncio
import threading
from unittest.mock import AsyncMock

import pytest

from rostra.server.methods import acl as acl_methods
from rostra.server.node import policies, server_node
from rostra.server.state.access.acl import RULES_BYTES_MAX
from rostra.server.state.key_value.kv import GetKey, ListKeys, SetKey
from rostra.server.state.tables import Tables
from rostra.wire.caller import Caller
from rostra.wire.errors import Denied
from tests.support.acl_cluster import MANAGEMENT_TOKEN, acl_cluster, manage
from tests.support.api.tokens import call
from tests.support.waiting import eventually

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def patient(monkeypatch):
    for name in ("FRESH_S", "ASK_S"):  # a busy machine is no outage
        monkeypatch.setattr(f"rostra.agent.cluster.access.authorizers.{name}", 60.0)


READS = 'key_prefix "" { policy = "read" }'


def large(level, size=RULES_BYTES_MAX):
    rules = "".join(f'key_prefix "a{n}/" {{ policy = "{level}" }}\n' for n in range(300))
    return f"{rules}#".ljust(size, '"')


async def new_token(api, service):
    body = {"Policies": [{"Name": "shared"}], "ServiceIdentities": [{"ServiceName": service}]}
    return await manage(api, "PUT", "acl/token", body)


async def test_deleting_a_token_leaves_the_watches_and_results_of_others_alone(tmp_path, monkeypatch):
    async with acl_cluster(tmp_path) as (server, (api,)):
        node = server.node
        results = api.agent.results
        await manage(api, "PUT", "acl/policy", {"Name": "shared", "Rules": READS})
        await asyncio.gather(*(node.own_write(SetKey(f"k{n}", b"")) for n in range(40)))
        kept = (await new_token(api, "kept"))["SecretID"]
        await api.agent.servers.barrier("default")
        watch = results.live(GetKey("k0"), token=kept)
        await eventually(lambda: watch.is_ready)
        entries = [await results.fetch(query, token=kept) for query in (GetKey("k0"), ListKeys(""))]
        known = await api.agent.authorize(Caller(kept))
        node.watches.permissions_changed()  # the first check after a start covers all tokens
        await eventually(lambda: not node.watches.is_checking)
        rechecked = []
        node.watches.may_see = lambda query, caller: rechecked.append(caller.token) or node.check_query(query, caller)

        async def borrow(secret):
            assert await results.fetch(GetKey("k2"), token=kept) is await results.fetch(GetKey("k2"), token=secret)

        for use in (
            lambda secret: results.fetch(GetKey("k1"), token=secret),
            lambda secret: results.fetch(ListKeys(""), token=secret),
            lambda secret: api.agent.authorize(Caller(secret)),
            borrow,
        ):
            token = await new_token(api, "job")
            await use(token["SecretID"])
            await manage(api, "DELETE", f"acl/token/{token['AccessorID']}")
            await api.agent.servers.barrier("default")
            with pytest.raises(Denied):
                await use(token["SecretID"])
        await eventually(lambda: not node.watches.is_checking)
        assert kept not in rechecked
        assert watch.is_confirmed
        assert all(entry.valid for entry in entries)
        monkeypatch.setattr(api.agent.servers, "call", AsyncMock(side_effect=AssertionError("it is resolved again")))
        assert (await api.agent.authorize(Caller(kept))).can is known.can


async def test_largest_policy_is_compiled_once_in_a_thread_while_its_requests_wait(tmp_path, monkeypatch):
    async with acl_cluster(tmp_path) as (_, (api,)):
        policy = await manage(api, "PUT", "acl/policy", {"Name": "shared", "Rules": ""})
        web, db = [(await new_token(api, name))["SecretID"] for name in ("web", "db")]
        threads = []
        parse = policies.grants_in
        monkeypatch.setattr(policies, "grants_in", lambda text: threads.append(threading.get_ident()) or parse(text))
        await manage(api, "PUT", f"acl/policy/{policy['ID']}", {"Name": "shared", "Rules": large("write")})

        replies = await asyncio.gather(
            call(api, web, "PUT", "kv/a1/x", "1"),
            call(api, db, "GET", "kv/a2/x"),
            call(api, db, "GET", "acl/token/self"),
        )
        assert [reply.status for reply in replies] == [200, 404, 200]
        assert len(threads) == 1
        assert threading.get_ident() not in threads
        of_web, of_db = await asyncio.gather(*(api.agent.authorize(Caller(secret)) for secret in (web, db)))
        assert of_web.can.policies[0] is of_db.can.policies[0]
        assert of_web.can.key_write("a1/x")
        assert of_web.can.service_write("web")
        assert not of_db.can.service_write("web")
        without_digests = await api.agent.servers.call("acl.rights", {}, caller=Caller(web))
        assert set(without_digests["grants"]) == of_web.can.grants

        await manage(api, "PUT", f"acl/policy/{policy['ID']}", {"Name": "shared", "Rules": large("deny")})
        assert (await call(api, db, "GET", "kv/a2/x")).status == 403


async def test_policy_limits_are_named(tmp_path):
    async with acl_cluster(tmp_path) as (_, (api,)):
        reply = await call(
            api, MANAGEMENT_TOKEN, "PUT", "acl/policy", {"Name": "p", "Rules": "{" * (RULES_BYTES_MAX + 1)}
        )
        assert reply.status == 413
        assert "policy size limit" in reply.text


async def test_who_can_evaluates_similar_tokens_once(tmp_path, monkeypatch):
    async with acl_cluster(tmp_path) as (server, (api,)):
        await manage(api, "PUT", "acl/policy", {"Name": "shared", "Rules": READS})
        tokens = await asyncio.gather(*(new_token(api, f"s{n}") for n in range(10)))
        assert server.node.tokens.cache.get(tokens[0]["SecretID"]) is None  # it has not been used
        rows = []
        decide = acl_methods.Acls._allowed_by
        monkeypatch.setattr(acl_methods.Acls, "_allowed_by", lambda *args: rows.append(args[2]) or decide(*args))
        found = await manage(api, "GET", "acl/who-can?resource=service&verb=write&name=S7-sidecar-proxy")
        assert {one["Source"] for one in found["Tokens"]} == {"policy global-management", "service identity s7"}
        assert len(rows) == 4  # those two, the anonymous token, and one of the others
        found = await manage(api, "GET", "acl/who-can?resource=node&verb=read&name=n1")
        assert len({one["Source"] for one in found["Tokens"]}) == 11


async def test_replaced_state_with_acl_changes_is_freed(monkeypatch):
    monkeypatch.setattr(server_node, "FREED_AFTER_S", 0)
    tables = Tables()
    tables.note_acl_change("accessor")
    await server_node._free(tables)
    assert not tables.acl_changed
