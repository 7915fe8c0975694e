"""The fast path and the normal path give the same responses among writes, revocations and leader changes.

With offline state, they also store the same services and tokens, and so give the same responses in an outage.
"""

import asyncio
import random
import re
from collections.abc import Callable
from contextlib import AsyncExitStack, closing, suppress
from dataclasses import replace
from pathlib import Path
from unittest.mock import patch

import pytest

from rostra.agent.api.routes import all_routes
from rostra.agent.cluster.access.authorizers import AgentAuthorizers
from rostra.agent.cluster.access.token_watches import TokenWatches
from rostra.agent.cluster.caching.cache import Results
from rostra.agent.cluster.contact import Phase
from rostra.agent.config import Config
from rostra.agent.context import CurrentConfig
from rostra.agent.http.admission.rate_limit import AuthThrottle
from rostra.agent.http.server.app import HttpServer
from rostra.agent.offline.state import OfflineState
from rostra.agent.proxies.snapshots.leaf import Leaves
from rostra.agent.proxies.snapshots.proxy_configs import ProxyConfigs
from rostra.agent.registration.anti_entropy import AntiEntropy
from rostra.agent.registration.local import LocalAgent
from rostra.agent.registration.sync_plan import NodeIdentity
from rostra.runtime.concurrency.tasks import Tasks
from rostra.wire.errors import RostraError
from tests.support.acl_cluster import MANAGEMENT_TOKEN, AclCluster, manage
from tests.support.api.reads import Client, without_date
from tests.support.api.server import Api
from tests.support.offline_host import OWNER
from tests.support.partial_agent import partial_agent
from tests.support.waiting import eventually

pytestmark = pytest.mark.slow

NAMES = ("a", "a/b", "b", "web", "Web", "db")
UNWRITTEN = ("consul", "a/", "a%2Fb", "a//b", "a/../b", "")
PATHS = (
    "kv/{}",
    "kv/{}?raw",
    "kv/{}?recurse&stale",
    "kv/{}?pretty",
    "kv/{}?unknown",
    "health/service/{}",
    "health/service/{}?passing&tag=v1",
    "catalog/service/{}?dc=dc1",
)
#: The version and the `Connection` header of a request on a new connection, and whether the agent then closes it.
NEW_CONNECTIONS = (
    ("1.1", "", False),
    ("1.1", "Connection: close\r\n", True),
    ("1.0", "", True),
    ("1.0", "Connection: keep-alive\r\n", False),
)


async def start_offline_state(stack: AsyncExitStack, link, results: Results, config: Config) -> OfflineState:
    local = LocalAgent(node="s1")
    leaves = Leaves(link, results, "dc1", watches=TokenWatches(link))
    proxies = ProxyConfigs(local, leaves, results, "dc1", "127.0.0.1")
    sync = AntiEntropy(local, link, results, NodeIdentity("s1", "", "127.0.0.1", "dc1"))
    offline = OfflineState(config, link.contact, lambda: OWNER, sync, proxies)
    await offline.start()
    tasks = Tasks("test")
    tasks.start("offline state", offline.run())
    for stop in (offline.close, leaves.watches.stop, tasks.stop):
        stack.push_async_callback(stop)
    return offline


async def start_api(stack: AsyncExitStack, link, consul_api: str, data_dir: Path | None) -> tuple[Api, Client]:
    """With a `data_dir`, the agent has offline state."""
    config = Config(acl_enabled=True, acl_default_policy="deny", consul_api=consul_api)
    results = Results(link)
    offline = None
    if data_dir is not None:
        data_dir.mkdir()
        config = replace(config, data_dir=str(data_dir), offline_http=True, offline_key_prefixes=("a",))
        offline = await start_offline_state(stack, link, results, config)
    authorize = AgentAuthorizers(link, store=offline and offline.tokens)
    parts = {"current_config": CurrentConfig(config), "authorize": authorize, "offline": offline}
    agent = partial_agent(link, results, node_name="s1", contact=link.contact, **parts)
    http = HttpServer(agent, routes=all_routes())
    stack.push_async_callback(agent.results.close)
    stack.push_async_callback(http.close, 1.0)
    api = Api(*await http.listen_tcp("127.0.0.1", 0), link, agent, http)
    client = await Client.connect(api)
    stack.callback(client.writer.close)
    return api, client


class Workload:
    """Random changes and requests."""

    def __init__(self, api: Api, seed: int) -> None:
        self.api = api
        self.rng = random.Random(seed)
        self.tokens = []
        self.deleted = "unknown"

    def policy(self) -> dict[str, str]:
        kinds = ("key", "node", "service")
        rules = [f'{kind}_prefix "" {{ policy = "read" }}' for kind in kinds]
        rules += [f'{kind} "{self.rng.choice(NAMES)}" {{ policy = "deny" }}' for kind in kinds]
        return {"Name": f"p{self.rng.getrandbits(48)}", "Rules": "\n".join(rules)}

    async def add_token(self) -> None:
        policy = await manage(self.api, "PUT", "acl/policy", self.policy())
        self.tokens.append(await manage(self.api, "PUT", "acl/token", {"Policies": [{"ID": policy["ID"]}]}))

    async def replace_token(self) -> None:
        token = self.tokens.pop(0)
        await manage(self.api, "DELETE", f"acl/token/{token['AccessorID']}")
        self.deleted = token["SecretID"]
        await self.add_token()

    async def change_policy(self) -> None:
        await manage(self.api, "PUT", f"acl/policy/{self.rng.choice(self.tokens)['Policies'][0]['ID']}", self.policy())

    async def write_key(self) -> None:
        value = self.rng.randbytes(self.rng.choice((0, 1, 1, 4095, 4096, 70_000)))
        await manage(self.api, self.rng.choice(("PUT", "PUT", "DELETE")), f"kv/{self.rng.choice(NAMES)}", value)

    async def register(self) -> None:
        choice = self.rng.choice
        name = choice(("web", "db"))
        service = {"Service": name, "Tags": [choice(("v1", "v2"))]}
        check = {"Name": name, "ServiceID": name, "Status": choice(("passing", "critical"))}
        body = {"Node": choice("abcdef"), "Address": "192.0.2.1", "Service": service, "Check": check}
        await manage(self.api, "PUT", "catalog/register", body)

    async def change(self) -> None:
        changes = self.write_key, self.register, self.change_policy, self.replace_token
        await self.rng.choices(changes, (8, 6, 3, 1))[0]()

    def request(self, version: str = "1.1", connection: str = "") -> bytes:
        choice = self.rng.choice
        name = choice((*NAMES, *NAMES, *UNWRITTEN, f"new{self.rng.getrandbits(32)}"))
        token = choice(("", MANAGEMENT_TOKEN, self.deleted, *(token["SecretID"] for token in self.tokens)))
        headers = f"Host: x\r\nAccept-Encoding: gzip\r\nX-Consul-Token: {token}\r\n{connection}"
        return f"GET /v1/{choice(PATHS).format(name)} HTTP/{version}\r\n{headers}\r\n".encode()


async def response(client: Client, request: bytes) -> tuple[list[bytes], bytes]:
    """Return a response without the values that depend on the time."""
    head, body = await client.ask(request)
    return without_date(re.sub(rb"(LastContact|KnownLeader|Age): \w+", rb"\1", head)), body


async def response_on_new_connection(api: Api, request: bytes, closes: bool) -> tuple[list[bytes], bytes]:
    client = await Client.connect(api)
    with closing(client.writer):
        got = await response(client, request)
        if closes:
            assert await asyncio.wait_for(client.reader.read(), 30) == b""
        else:
            await client.ask(b"GET /v1/status/leader HTTP/1.1\r\nHost: x\r\n\r\n")
        return got


async def change_leader(cluster: AclCluster) -> None:
    previous = await cluster.leading()
    while await cluster.leading() is previous:
        with suppress(RostraError):
            await previous.node.raft.transfer()


def record_uses(stack: AsyncExitStack, offline: OfflineState) -> Callable[[], tuple[set, set]]:
    """Return a function that tells which reads and tokens have been noted for the stored state."""
    reads = stack.enter_context(patch.object(offline.reads, "note", wraps=offline.reads.note))
    tokens = stack.enter_context(patch.object(offline.tokens, "note_presented", wraps=offline.tokens.note_presented))
    return lambda: ({call.args[:2] for call in reads.call_args_list}, {call.args for call in tokens.call_args_list})


async def compare_in_an_outage(apis: list[Api], clients: list[Client]) -> None:
    """Compare the stored services. Their forms are known, so the fast path has to decline them."""
    paths = [path.format(name) for path in PATHS if "service" in path for name in ("web", "db")]
    requests = [f"GET /v1/{path} HTTP/1.1\r\nHost: x\r\nX-Consul-Token: {MANAGEMENT_TOKEN}\r\n\r\n" for path in paths]
    for api, client in zip(apis, clients, strict=True):
        for request in requests:
            await client.ask(request.encode())
        await eventually(lambda api=api: api.agent.offline.tokens.reader(MANAGEMENT_TOKEN))
        api.servers.suspend("an outage")
        await eventually(lambda api=api: api.agent.offline.outage.phase >= Phase.OUTAGE)
    for request in requests:
        got, expected = [await response(client, request.encode()) for client in clients]
        assert b"HTTP/1.1 200 OK" in got[0], request
        assert got == expected, request


@pytest.mark.parametrize(("seed", "consul_api", "is_stored"), [(1, "1.8", False), (2, "1.22", True)])
async def test_both_paths_give_the_same_response(tmp_path, monkeypatch, seed, consul_api, is_stored):
    monkeypatch.setattr(AuthThrottle, "wait_s", lambda self, address: 0)
    async with AclCluster(tmp_path) as cluster, AsyncExitStack() as stack:
        server = await cluster.leading()
        await eventually(lambda: server.node.tables.accessors, what="the management token exists")
        directories = [tmp_path / name if is_stored else None for name in ("fast", "normal")]
        fast_api, fast = await start_api(stack, cluster.session(server), consul_api, directories[0])
        normal_api, normal = await start_api(stack, cluster.session(server), consul_api, directories[1])
        uses = [record_uses(stack, api.agent.offline) for api in (fast_api, normal_api) if is_stored]
        normal_api.server.fast_reads.enabled = False
        first_reads = fast_api.server.first_reads
        responded = stack.enter_context(patch.object(first_reads, "_respond", wraps=first_reads._respond))
        workload = Workload(normal_api, seed)
        await workload.add_token()
        await workload.add_token()
        compared = 0
        for step in range(1, 700):
            if step % 8 == 0:
                await workload.change()
            if step % 250 == 0:
                await change_leader(cluster)
            request = workload.request()
            index = server.node.store.index
            got = await response(fast, request)
            expected = await response(normal, request)
            if server.node.store.index == index:  # a leader also writes by itself
                assert got == expected, (step, request)
                compared += 1
        assert compared > 500
        assert responded.call_count > 50
        for version, connection, closes in NEW_CONNECTIONS:
            responded.reset_mock()
            for step in range(80):
                if step % 8 == 0:
                    await workload.change()
                request = workload.request(version, connection)
                index = server.node.store.index
                fast_api.server.fast_reads.clear()  # another token's cached response would not note this token's use
                first = await response_on_new_connection(fast_api, request, closes)
                repeated = await response_on_new_connection(fast_api, request, closes)
                expected = await response_on_new_connection(normal_api, request, closes)
                assert first == repeated == expected or server.node.store.index != index, request
            assert responded.called
        if is_stored:
            assert uses[0]() == uses[1]()
            await compare_in_an_outage([fast_api, normal_api], [fast, normal])
