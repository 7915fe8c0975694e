"""A read after a change starts from the previous result, between a real server and an agent's cache."""

import asyncio
import random

import pytest

from rostra.agent.cluster.caching import bases
from rostra.agent.cluster.caching.cache import Results
from rostra.agent.cluster.caching.row_set import Rendering
from rostra.server.state.discovery.catalog import Deregister, Nodes, Register, ServiceNames
from rostra.server.state.discovery.health import Checks, ServiceInstances
from rostra.server.state.key_value.kv import DeleteKey, DeleteTree, KeyNames, ListKeys, SetKey
from rostra.wire.caller import Caller
from rostra.wire.reads.fetch import BASE_LEVEL, CHANGED_ROWS_MAX, ROWS_MAX
from tests.support.acl_cluster import MANAGEMENT_TOKEN, acl_cluster, manage

pytestmark = pytest.mark.slow

ROWS = 2 * ROWS_MAX
LISTING = ListKeys("k/")
READ_ALL = "".join(f'{resource}_prefix "" {{ policy = "read" }}\n' for resource in ("key", "node", "service"))


class World:
    """It records the requests that the agent sends for its reads, and the rows that are rendered."""

    def __init__(self, api, monkeypatch):
        self.api = api
        self.link = api.agent.servers
        self.results: Results = api.agent.results
        self.sent = []
        self.answers = []
        self.encoded = []
        monkeypatch.setattr(self.link, "barrier_now", lambda *_, **__: None)  # as at a client agent
        for verb in ("barrier", "fetch", "read"):
            monkeypatch.setattr(self.link, verb, self._recording(verb, getattr(self.link, verb)))

    def _recording(self, verb, send):
        async def record(*arguments, **named):
            self.sent.append(verb)
            reply = await send(*arguments, **named)
            self.answers += filter(None, reply[1]) if verb == "fetch" else ()
            return reply

        return record

    async def write(self, *commands):
        await asyncio.gather(*(self.link.write(one, caller=Caller(MANAGEMENT_TOKEN)) for one in commands))

    async def token(self, name, rules):
        policy = await manage(self.api, "PUT", "acl/policy", {"Name": name, "Rules": rules})
        token = await manage(self.api, "PUT", "acl/token", {"Policies": [{"ID": policy["ID"]}]})
        return token["SecretID"], policy

    def view(self, ending=""):
        def encode(key, row):
            self.encoded.append(key)
            return repr(row).encode()

        return Rendering("shape", ending, encode, b"\n".join, lambda key, row: str(key).endswith(ending))

    async def body(self, query=LISTING, token=MANAGEMENT_TOKEN, ending=""):
        """Read and render `query`. Afterwards, the records are those of this read alone."""
        for records in (self.sent, self.answers, self.encoded):
            records.clear()
        entry, _ = await self.results.fetch_with_barrier(query, token=token)
        rendered, _ = await entry.render(self.view(ending))
        return rendered.body


@pytest.fixture
async def world(tmp_path, monkeypatch):
    async with acl_cluster(tmp_path) as (_, (api,)):
        world = World(api, monkeypatch)
        await world.write(*(SetKey(f"k/{n:03}", b"old") for n in range(ROWS)))
        yield world


@pytest.mark.smoke
async def test_only_the_changed_rows_are_sent_and_rendered(world):
    await world.body()
    for number in range(3):
        await world.write(SetKey("k/005", b"new%d" % number), SetKey(f"k/00{number}a", b""), DeleteKey(f"k/01{number}"))
        body = await world.body()
        assert world.sent == (["fetch"] if number else ["barrier", "fetch"])
        assert [(len(answer.rows), answer.gone) for answer in world.answers] == [(2, (f"k/01{number}",))]
        assert sorted(world.encoded) == [f"k/00{number}a", "k/005"]
        assert (body.count(b"old"), body.count(b"new%d" % number)) == (ROWS - 2 - number, 1)


async def test_a_result_that_stops_changing_needs_only_a_barrier_again(world):
    await world.body()
    await world.write(SetKey("k/005", b"new"))
    bodies = {await world.body(), await world.body()}
    assert (world.sent, world.encoded) == (["fetch"], [])
    assert bodies == {await world.body()}
    assert (world.sent, world.encoded) == (["barrier"], [])


async def test_a_handler_keeps_its_rows_and_gets_the_next_ones_in_key_order(world):
    first = await world.results.fetch(LISTING, token=MANAGEMENT_TOKEN)
    rows = dict(first.rows)
    await world.write(SetKey("k/000a", b""), DeleteKey("k/001"))
    second = await world.results.fetch(LISTING, token=MANAGEMENT_TOKEN)
    assert (first.rows, first.keys) == (rows, list(rows))
    assert list(second.rows) == second.keys == sorted(rows.keys() - {"k/001"} | {"k/000a"})


async def test_after_many_changes_the_unchanged_rows_are_not_rendered_again(world):
    await world.write(*(SetKey(f"k/more{n}", b"old") for n in range(2 * CHANGED_ROWS_MAX)))
    await world.body()
    await world.write(*(SetKey(f"k/more{n}", b"new") for n in range(CHANGED_ROWS_MAX + 1)))
    assert (await world.body()).count(b"new") == len(world.encoded) == CHANGED_ROWS_MAX + 1
    assert world.sent[-1] == "read"


async def test_changes_that_arrive_with_a_new_policy_are_not_used(world):
    token, policy = await world.token("all", READ_ALL)
    for value in (b"1", b"2"):
        await world.write(SetKey("k/000", value))
        await world.body(token=token)
    rules = READ_ALL + 'key "k/001" { policy = "deny" }'
    await manage(world.api, "PUT", f"acl/policy/{policy['ID']}", {"Name": "all", "Rules": rules})
    assert b"k/001" not in await world.body(token=token)


@pytest.mark.parametrize("obstacle", ["older server", "large base"])
async def test_a_base_that_is_not_sent_still_spares_the_rendering(world, monkeypatch, obstacle):
    await world.body()
    if obstacle == "older server":
        monkeypatch.setattr(world.link._client, "level", BASE_LEVEL - 1)
    else:
        monkeypatch.setattr("rostra.agent.cluster.caching.entries.BASE_ROWS_MAX", ROWS - 1)
    await world.write(SetKey("k/005", b"new"))
    assert b"new" in await world.body()
    assert (world.sent[-1], world.encoded) == ("read", ["k/005"])


async def test_changes_that_arrive_with_a_restore_are_not_used(world):
    api = world.api
    saved = (await api.call("GET", "/v1/snapshot", headers={"X-Consul-Token": MANAGEMENT_TOKEN})).body
    for value in (b"new 1", b"new 2"):
        await world.write(SetKey("k/000", value))
        await world.body()
    assert (await api.call("PUT", "/v1/snapshot", saved, {"X-Consul-Token": MANAGEMENT_TOKEN})).status == 200
    await world.write(SetKey("k/001", b"later"))
    body = await world.body()
    assert (body.count(b"new"), body.count(b"later"), body.count(b"old")) == (0, 1, ROWS - 1)


async def test_bases_count_towards_the_limit_and_expire(world, monkeypatch):
    entries = world.results.entries
    entries.bytes_max = 200_000
    entries._bases._bytes_max = entries.bytes_max // 2
    for length in range(20):
        await world.body(KeyNames("k/", separator="x" * (length + 1)))
        await world.write(SetKey("k/000", b"%d" % length))
        assert entries.bytes_used <= entries.bytes_max
    assert entries.bytes_used > entries.bytes_max // 3
    monkeypatch.setattr(bases, "KEPT_S", -1.0)
    for number in range(20):
        await world.body(ListKeys("k/000"))
        await world.write(SetKey("k/000", b"again %d" % number))
    assert entries.bytes_used < 10_000


async def test_each_poll_shows_what_a_first_read_would(world):
    """Random writes and policy changes, with tokens that see all or some of the rows."""
    chance = random.Random(125)

    def hiding():
        denied = (f'key_prefix "k/0{chance.randrange(7)}"', f'node "n{chance.randrange(9)}"', 'service "s1"')
        return READ_ALL + "\n".join(f'{rule} {{ policy = "deny" }}' for rule in chance.sample(denied, 2))

    def register(number):
        service = {"id": "i", "name": chance.choice(("web", "web", "web", f"s{number}")), "port": chance.randrange(3)}
        check = {"id": "c", "service_id": "i", "status": chance.choice(("passing", "critical"))}
        return Register(f"n{number}", "192.0.2.1", service=service, checks=(check,))

    def change():
        number = chance.randrange(ROWS + 9)
        key = f"k/{number:03}{chance.choice(('', '', '/x'))}"
        commands = (SetKey(key, chance.randbytes(1)), DeleteKey(key), DeleteTree(key), Deregister(f"n{number}"))
        return chance.choices((*commands, register(number)), (4, 1, 1, 1, 4))[0]

    await world.write(*map(register, range(ROWS)))
    limited, policy = await world.token("limited", hiding())
    tokens = (MANAGEMENT_TOKEN, (await world.token("all", READ_ALL))[0], limited)
    queries = (LISTING, KeyNames("k/"), KeyNames("k/", "/"), Nodes(), ServiceNames(), Checks(), ServiceInstances("web"))
    with_changes = dict.fromkeys(tokens, 0)
    for step in range(120):
        await world.write(*(change() for _ in range(chance.randrange(4))))
        if step % 25 == 24:
            await manage(world.api, "PUT", f"acl/policy/{policy['ID']}", {"Name": "limited", "Rules": hiding()})
        for query, token in zip(chance.choices(queries, k=8), chance.choices(tokens, k=8)):
            ending = chance.choice(("", "1"))
            body = await world.body(query, token, ending)
            with_changes[token] += any(getattr(answer, "gone", None) is not None for answer in world.answers)
            entry, _ = await world.results.fetch_with_barrier(query, token=token) if step % 3 == 0 else (None, None)
            direct = await world.link.read(query, token=token)
            rows = sorted(direct.rows)
            assert body == b"\n".join(repr(row).encode() for key, row in rows if str(key).endswith(ending)), query
            if entry is not None:
                assert (entry.rows, entry.hides, entry.index) == (dict(rows), direct.hides, direct.index), query
    assert min(with_changes.values()) > 50
