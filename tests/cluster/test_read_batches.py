"""Cache misses in batches, and results that tokens share, between a real server and an agent's cache."""

import asyncio
import random
import time

import pytest

from rostra.agent.cluster.caching.cache import Results
from rostra.server.rpc import fetch
from rostra.server.state.discovery.catalog import NodeServices, ServiceNames
from rostra.server.state.discovery.health import Checks, ServiceInstances
from rostra.server.state.key_value.kv import GetKey, KeyNames, ListKeys, SetKey
from rostra.wire.caller import Caller
from rostra.wire.errors import BadRequest, Denied, NoLeader, TooLarge
from rostra.wire.reads.fetch import READS_MAX, ROWS_BYTES_MAX, ROWS_MAX, RULES_MAX
from tests.support.acl_cluster import MANAGEMENT_TOKEN, acl_cluster, manage
from tests.support.waiting import eventually

pytestmark = pytest.mark.slow

READ_ALL = 'key_prefix "" { policy = "read" }\n'


class World:
    def __init__(self, server, api):
        self.server = server
        self.api = api
        self.link = api.agent.servers
        self.results: Results = api.agent.results
        self.policies = 0

    @property
    def reads(self):
        return self.server.node.counts["reads"]

    async def put(self, key, value=b"1"):
        await self.link.write(SetKey(key, value), caller=Caller(MANAGEMENT_TOKEN))

    async def token(self, rules, **fields):
        self.policies += 1
        policy = await manage(self.api, "PUT", "acl/policy", {"Name": f"p{self.policies}", "Rules": rules})
        return await manage(self.api, "PUT", "acl/token", {"Policies": [{"ID": policy["ID"]}], **fields})

    async def secret(self, rules):
        return (await self.token(rules))["SecretID"]

    async def get(self, key, token=MANAGEMENT_TOKEN):
        return await self.results.fetch(GetKey(key), token=token)


@pytest.fixture
async def world(tmp_path, monkeypatch):
    monkeypatch.setattr(fetch, "SLICE_S", 60.0)  # batches must not depend on the speed of the machine
    async with acl_cluster(tmp_path) as (server, (api,)):
        yield World(server, api)


@pytest.mark.smoke
@pytest.mark.parametrize("mode", ["default", "stale", "consistent"])
async def test_misses_that_arrive_together_take_one_round_trip(world, mode):
    await asyncio.gather(*(world.put(f"k{n}", b"%d" % n) for n in range(READS_MAX)))
    barriers = world.server.node.counts["barriers"]
    reads = world.reads
    asked = [GetKey(f"k{n}") for n in range(READS_MAX)] * 2
    entries = await asyncio.gather(*(world.results.fetch(q, mode=mode, token=MANAGEMENT_TOKEN) for q in asked))
    assert [entry.rows[q.key][1] for q, entry in zip(asked, entries)] == [q.key[1:].encode() for q in asked]
    assert world.server.node.counts["barriers"] - barriers == 1
    assert world.reads - reads == READS_MAX


async def test_reads_beyond_the_servers_time_slice_are_sent_again_in_order(world, monkeypatch):
    monkeypatch.setattr(fetch, "SLICE_S", -1.0)
    finished = []

    async def get(n):
        await world.get(f"k{n}")
        finished.append(n)

    await asyncio.gather(*map(get, range(READS_MAX + 10)))
    assert finished == list(range(READS_MAX + 10))


@pytest.mark.smoke
async def test_each_read_of_a_batch_has_its_own_outcome(world):
    token = await world.secret(READ_ALL + 'key "secret" { policy = "deny" }')
    await asyncio.gather(*(world.put(f"many/{n}") for n in range(ROWS_MAX + 1)))
    for key, value in (("small", b"1"), ("large", b"x" * (ROWS_BYTES_MAX + 1)), ("k" * 4000, b"2")):
        await world.put(key, value)
    small, many, large, long_key, denied, unknown, too_long, malformed = await asyncio.gather(
        world.get("small", token),
        world.results.fetch(ListKeys("many/"), token=token),
        world.get("large", token),
        world.get("k" * 4000, token),
        world.get("secret", token),
        world.get("small", "no such token"),
        world.get("k" * 20_000, token),
        world.get("small", "t" * 300),
        return_exceptions=True,
    )
    assert small.keys == ["small"]
    assert len(many.keys) == ROWS_MAX + 1
    assert large.keys == ["large"]
    assert long_key.keys == ["k" * 4000]
    assert [type(error) for error in (denied, unknown, too_long, malformed)] == [Denied, Denied, TooLarge, BadRequest]
    assert "key:read" in denied.message
    assert unknown.message == "ACL not found"


async def test_a_cancelled_read_leaves_the_queue_and_spares_the_others(world):
    await world.put("a")
    reads = world.reads
    leaves, stays, alone = (asyncio.ensure_future(world.get(key)) for key in ("a", "a", "b"))
    await asyncio.sleep(0)
    leaves.cancel()
    alone.cancel()
    assert (await stays).keys == ["a"]
    assert world.reads - reads <= 2
    assert not world.results._batches["default"]._queue


async def test_a_failed_round_trip_fails_the_reads_that_were_queued_before_it(world, monkeypatch):
    rounds = []

    async def unreachable(mode, reads, first_came):
        rounds.append(len(reads))
        raise NoLeader

    monkeypatch.setattr(world.link, "fetch", unreachable)
    errors = await asyncio.gather(*(world.get(f"k{n}") for n in range(3 * READS_MAX)), return_exceptions=True)
    assert {type(error) for error in errors} == {NoLeader}
    assert rounds == [READS_MAX]


async def test_a_token_uses_the_results_of_others_once_its_rules_are_known(world):
    one = await world.secret(READ_ALL)
    two = await world.secret(READ_ALL + 'key "c" { policy = "deny" }')
    for key in "abc":
        await world.put(key)
    a, b, _ = [await world.get(key, one) for key in "abc"]
    assert await world.get("a", two) is a  # the server confirms it, and sends the rules
    reads = world.reads
    assert await world.get("b", two) is b
    assert world.reads == reads
    with pytest.raises(Denied):
        await world.get("c", two)


async def test_a_token_with_very_many_rules_has_its_own_results(world):
    rules = READ_ALL + "".join(f'key "own/{n}" {{ policy = "write" }}\n' for n in range(RULES_MAX))
    token = await world.secret(rules)
    shared = await world.get("a")
    own = await world.get("a", token)
    assert own is not shared
    assert await world.get("a", token) is own


@pytest.mark.parametrize("how", ["policy", "deletion", "expiry"])
async def test_a_token_that_loses_its_permission_loses_shared_results_at_once(world, monkeypatch, how):
    made = await world.token(READ_ALL, ExpirationTTL="1h")
    token = made["SecretID"]
    await world.put("a")
    assert await world.get("a") is await world.get("a", token)
    if how == "policy":
        await manage(world.api, "PUT", f"acl/policy/{made['Policies'][0]['ID']}", {"Name": "none", "Rules": ""})
    elif how == "deletion":
        await manage(world.api, "DELETE", f"acl/token/{made['AccessorID']}")
    else:
        node = world.server.node
        later = time.time() + 3601
        monkeypatch.setattr(node, "wall_ms", lambda: int(later * 1000))
        monkeypatch.setattr(node._authorize, "_wall", lambda: later)
        monkeypatch.setattr(world.link, "barrier_now", lambda mode, **_: None)  # that reads the real clock
    await world.get("a")
    with pytest.raises(Denied):
        await world.get("a", token)


async def test_every_token_gets_what_the_server_would_send_it(world):
    """Random reads and writes by tokens with random rules. Each cached result is compared with a direct read."""
    rng = random.Random(40)
    names = ["a", "a/b", "b", "web", "db"]
    resources = ("key", "key_prefix", "node", "node_prefix", "service", "service_prefix")

    def rules():
        chosen = {(rng.choice(resources), rng.choice(names)): rng.choice(("read", "deny")) for _ in range(2)}
        broad = {(resource, ""): "read" for resource in resources[1::2] if rng.random() < 0.8}
        return "\n".join(
            f'{kind} "{name}" {{ policy = "{level}" }}' for (kind, name), level in (broad | chosen).items()
        )

    async def register():
        node = rng.choice(("a", "b"))
        service = rng.choice(("web", "db"))
        check = {"Name": service, "ServiceID": service, "Status": rng.choice(("passing", "critical"))}
        body = {"Node": node, "Address": "192.0.2.1", "Service": {"Service": service}, "Check": check}
        await manage(world.api, "PUT", "catalog/register", body)

    async def outcome(read):
        try:
            return await read
        except Denied as e:
            return e.message

    tokens = ["", MANAGEMENT_TOKEN, *[await world.secret(rules()) for _ in range(8)]]
    await eventually(lambda: world.server.node.tables.nodes.rows, what="the server has registered itself")
    queries = [of(name) for of in (GetKey, ListKeys, KeyNames, ServiceInstances, NodeServices) for name in names]
    queries += [ServiceNames(), Checks()]
    shared = 0
    for step in range(1500):
        if step % 50 == 0:
            await (world.put(rng.choice(names), b"%d" % step) if step % 100 else register())
        query = rng.choice(queries)
        token = rng.choice(tokens)
        cached = await outcome(world.results.fetch(query, token=token))
        direct = await outcome(world.link.read(query, token=token))
        if isinstance(direct, str):
            assert cached == direct, (step, query)
        else:
            assert cached.rows == dict(direct.rows), query
            assert cached.hides == direct.hides, query
            assert cached.index == direct.index, query
            shared += cached.reader != world.results._token_key(token)
    assert shared > 300


@pytest.mark.parametrize("reads", [None, [b""] * (READS_MAX + 1), ["text"], [b"x" * 3000]])
async def test_a_fetch_beyond_the_limits_is_refused(world, reads):
    client = await world.link.connected_by(time.monotonic() + 10)
    with pytest.raises(BadRequest, match="at most"):
        await client.call("fetch", "default", 0, reads)
    _, answers = await client.call("fetch", "default", 0, [b"", b"\xdc\xff\xff", b"\x94\x01\x02\x03\x04"])
    assert answers == (None, None, None)


async def test_the_fast_path_shares_a_response_only_with_tokens_that_may_read_it(world):
    one = await world.token(READ_ALL)
    two = await world.token(READ_ALL + 'key "b" { policy = "deny" }')

    async def get(key, token):
        """Return the status, and whether the fast path answered."""
        before = world.api.agent.metrics.counter("http.hot")
        request = f"GET /v1/kv/{key} HTTP/1.1\r\nHost: x\r\nX-Consul-Token: {token}\r\n\r\n"
        reader, writer = await asyncio.open_connection(world.api.host, world.api.port)
        await eventually(lambda: any(each._is_idle for each in world.api.server.connections.all))
        writer.write(request.encode())
        status = int((await reader.readline()).split()[1])
        writer.close()
        await eventually(lambda: not world.api.server.connections.all)
        return status, world.api.agent.metrics.counter("http.hot") > before

    for key in "abc":
        await world.put(key)
    await eventually(lambda: not world.api.server.connections.all)
    assert [await get(key, one["SecretID"]) for key in "abc"] == [(200, False)] * 3
    assert await get("a", two["SecretID"]) == (200, False)  # the agent learns this token's rules
    assert await get("c", two["SecretID"]) == (200, True)
    assert await get("b", two["SecretID"]) == (403, False)
    assert [await get("c", token) for token in ("", "unknown")] == [(403, False)] * 2
    await manage(world.api, "DELETE", f"acl/token/{two['AccessorID']}")
    assert await get("c", two["SecretID"]) == (403, False)


@pytest.mark.parametrize("order", [("read", "deny"), ("deny", "read")])
async def test_merged_proxy_has_only_the_entries_that_its_reader_may_read(world, order):
    rules = 'node_prefix "" { policy = "read" }\nservice_prefix "web" { policy = "read" }\n'
    tokens = {level: await world.secret(f'{rules}service "db" {{ policy = "{level}" }}') for level in order}
    await manage(world.api, "PUT", "config", {"Kind": "service-defaults", "Name": "db", "Protocol": "grpc"})
    proxy = {"DestinationServiceName": "web", "Upstreams": [{"DestinationName": "db", "LocalBindPort": 9000}]}
    service = {"Kind": "connect-proxy", "Service": "web-proxy", "Port": 9001, "Proxy": proxy}
    await manage(world.api, "PUT", "catalog/register", {"Node": "a", "Address": "192.0.2.1", "Service": service})
    for level, token in tokens.items():
        reply = await world.api.get("/v1/catalog/connect/web?merge-central-config", **{"X-Consul-Token": token})
        (upstream,) = reply.json[0]["ServiceProxy"]["Upstreams"]
        assert upstream.get("Config") == ({"protocol": "grpc"} if level == "read" else None)
