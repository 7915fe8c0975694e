"""A prepared query runs with its caller's token, so a query cannot be given a token of its own."""

import asyncio
import math
from contextlib import AsyncExitStack

import pytest

from rostra.cli.migration.client import KeptClient
from rostra.cli.migration.cluster.copier import compare
from rostra.cli.migration.cluster.resources import Queries, query_tokens
from rostra.server.state.discovery.prepared_query import SetQuery
from tests.support.acl_cluster import MANAGEMENT_TOKEN, acl_cluster, manage
from tests.support.api.server import make_api

pytestmark = [pytest.mark.slow, pytest.mark.cluster]

QUERY = {"Name": "db", "Service": {"Service": "db"}}
STORED_ID = "6f1d3c52-0b7e-4a39-9c11-52a7e0d4b8f3"
SECRET = "0d9b6c1e-3f47-4a52-8e60-7c2a91b5d4f8"
AS_MANAGER = {"X-Consul-Token": MANAGEMENT_TOKEN}


async def test_new_token_of_a_query_is_refused_with_the_rules_that_replace_it(tmp_path):
    async with acl_cluster(tmp_path) as (_, (api,)):
        query_id = (await manage(api, "POST", "query", QUERY | {"Token": ""}))["ID"]
        before = await manage(api, "GET", "query")

        for method, path, token in (("POST", "", SECRET), ("POST", "", "<hidden>"), ("PUT", f"/{query_id}", SECRET)):
            reply = await api.call(method, f"/v1/query{path}", QUERY | {"Name": "new", "Token": token}, AS_MANAGER)

            assert reply.status == 400
            assert 'service "db" { policy = "read" } node_prefix "" { policy = "read" }' in reply.text
            assert SECRET not in reply.text
        assert await manage(api, "GET", "query") == before


@pytest.mark.parametrize(("token", "stored"), [(SECRET, SECRET), ("<hidden>", SECRET), ("", "")])
async def test_stored_query_with_a_token_can_be_edited(tmp_path, token, stored):
    async with acl_cluster(tmp_path) as (server, (api,)):
        await server.node.own_write(SetQuery(STORED_ID, {"name": "db", "service": "db", "token": SECRET}))

        edited = QUERY | {"Token": token, "DNS": {"TTL": "5s"}}
        reply = await api.call("PUT", f"/v1/query/{STORED_ID}", edited, AS_MANAGER)

        assert reply.status == 200
        row = server.node.tables.prepared_queries.get(STORED_ID)
        assert row.dns_ttl == "5s"
        assert row.token == stored


async def test_migration_copies_a_token_and_its_rehearsal_names_the_query(tmp_path):
    source = await make_api()  # without ACLs, a token is accepted and shown, as in Consul
    async with acl_cluster(tmp_path) as (server, (api,)), AsyncExitStack() as stack:
        stack.push_async_callback(source.agent.results.close)
        stack.push_async_callback(source.server.close, 0.1)
        assert (await source.call("POST", "/v1/query", QUERY | {"Token": SECRET})).status == 200
        clients = [KeptClient([f"http://{one.host}:{one.port}"], MANAGEMENT_TOKEN) for one in (source, api)]
        for client in clients:
            stack.callback(client.move_on)

        copied = await asyncio.to_thread(
            compare, Queries(*clients), {}, math.inf, writes=True, deletes=True, prunes=True
        )

        assert not copied.differ
        assert [row.token for row in server.node.tables.prepared_queries.rows.values()] == [SECRET]
        assert "runs them with the caller's token: db." in str(await asyncio.to_thread(list, query_tokens(clients[1])))
