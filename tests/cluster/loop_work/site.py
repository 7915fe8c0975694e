"""One real server and its whole agent on the test's event loop, with the data set loaded."""

import asyncio
import json
import re
from contextlib import AsyncExitStack, asynccontextmanager, closing
from http.client import HTTPConnection
from unittest.mock import patch
from urllib.parse import quote

from rostra.agent.cluster.connection.server_process import ServerProcess
from rostra.agent.cluster.membership.node_settings import server_settings
from rostra.agent.config import load
from rostra.agent.wiring.running import RunningAgent
from rostra.runtime.process import tuning
from rostra.runtime.tls.secret import generate_secret
from rostra.server.settings import ServerSettings
from rostra.server.wiring.server import Server
from rostra.wire.feature_level import LEVEL
from tests.cluster.loop_work import data
from tests.support.acl_cluster import MANAGEMENT_TOKEN
from tests.support.api.server import Api, Reply
from tests.support.ports import kept_port
from tests.support.waiting import eventually

#: The tasks that keep running. The others run by the clock, and their work would be charged to an arbitrary case.
NEEDED_TASKS = re.compile(
    r"Task-\d+|ServerLink.*|accept .*|session with a server|share the barrier record"
    r"|watch (?!janitor).*|read batches"
)


class Site:
    def __init__(self, node, api, size):
        self.node = node
        self.api = api
        self.size = size

    def load(self, commands):
        data.load(self.node.apply, self.node.cluster_id, commands, self.node.wall_ms())

    async def request(self, method, path, body=None, status=200, token=MANAGEMENT_TOKEN):
        """Send a request from another thread, whose work is not counted."""
        reply = await self.api.call(method, self.target(path), body, {"X-Consul-Token": token})
        assert reply.status == status, (path, reply.status, reply.text)
        return reply

    def target(self, path):
        if "{old}" in path:
            path = path.replace("{old}", str(self.old_index))
        return quote(f"/v1/{path.replace('{now}', str(self.node.store.index))}", safe="/?&=:")

    @property
    def old_index(self):
        """An index at which all keys of the tree had their first value."""
        return self.node.tables.kv.rows[f"app/tree/{self.size - 1}/key"].create_index

    async def forget(self):
        """Empty the agent's cache and end its unused watches, so that no case depends on an earlier one."""
        results = self.api.agent.results
        for key in [key for key, live in results._lives.items() if not live.held]:
            results._end_live(key)
        results.entries.invalidate(0, None)
        await self.settle()

    async def settle(self):
        """Wait until the loop has nothing left to do."""
        ready = asyncio.get_running_loop()._ready
        idle_turns = 0
        while idle_turns < 5:
            await asyncio.sleep(0)
            idle_turns = 0 if ready else idle_turns + 1


class _PatientApi(Api):
    def _call(self, method, path, body, headers):
        with closing(HTTPConnection(self.host, self.port, timeout=120)) as connection:
            connection.request(method, path, body, headers)
            response = connection.getresponse()
            return Reply(response.status, response.msg, response.read())


@asynccontextmanager
async def running_site(directory, size):
    config = _config(directory)
    settings = server_settings(config)
    async with AsyncExitStack() as stack:
        for name in ("freeze_startup_objects", "disable_automatic_collection"):  # the process is the test's
            stack.enter_context(patch.object(tuning, name))
        server = Server(ServerSettings.from_map(settings))
        await server.start()
        stack.push_async_callback(server.stop)
        node = server.node
        await eventually(lambda: node.tables.accessors and node.tables.level == LEVEL and not node.is_initializing)
        process = ServerProcess(settings)
        process.begin()
        agent = RunningAgent(config, process, lambda: None, read=lambda old: old, hang_up=asyncio.Event())
        stack.push_async_callback(agent.stop)
        await agent.start()
        await eventually(lambda: node.tables.roots.rows and node.tables.history_scopes.rows)
        await eventually(
            lambda: {("s1", "local"), ("s1", "proxy"), ("s1", "consul")} <= node.tables.services.rows.keys()
        )
        stack.push_async_callback(agent.parts.results.close)
        for task in asyncio.all_tasks():
            if not NEEDED_TASKS.fullmatch(task.get_name()):
                task.cancel()
        site = Site(node, _PatientApi(data.ADDRESS, config.http_port, None, agent.parts, None), size)
        await site.settle()
        site.load(data.commands(size))
        yield site


def _config(directory):
    tokens = dict.fromkeys(("initial_management", "agent", "default"), MANAGEMENT_TOKEN)
    proxy = {
        "destination_service_name": "web",
        "upstreams": [
            {"destination_name": "web", "local_bind_port": kept_port()},
            {"destination_type": "prepared_query", "destination_name": "query-0", "local_bind_port": kept_port()},
        ],
    }
    settings = {
        "node_name": "s1",
        "data_dir": str(directory / "data"),
        "bind_addr": data.ADDRESS,
        "server": True,
        "bootstrap_expect": 1,
        "encrypt": generate_secret(),
        "acl": {"enabled": True, "default_policy": "deny", "tokens": tokens},
        "ports": {"dns": 0, "grpc": -1} | {name: kept_port() for name in ("http", "server", "serf_lan")},
        "services": [
            {"name": "local"},
            {"name": "proxy", "kind": "connect-proxy", "port": kept_port(), "proxy": proxy},
        ],
    }
    directory.mkdir(parents=True)
    (directory / "agent.json").write_text(json.dumps(settings))
    return load([f"-config-file={directory / 'agent.json'}"])
