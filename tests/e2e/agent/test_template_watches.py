"""A client that follows consul-template's rules keeps the right data through restarts and an outdated server."""

import math
import time
from dataclasses import dataclass
from typing import Any

import pytest

from tests.support.processes import Api, ProcessCluster, Processes, eventually

pytestmark = [pytest.mark.slow, pytest.mark.long]

WEB = "/v1/health/service/web"


@dataclass
class Template:
    """One dependency of a template. The rules are those of `watch/view.go` in consul-template."""

    api: Api
    path: str
    max_stale_ms: float = math.inf
    index: int = 0
    data: Any = None

    def poll(self, wait: str = "100ms", mode: str = "&stale=") -> Any:
        """Send a blocking query, and return the data that would be rendered afterwards."""
        reply = self.api.get(f"{self.path}?index={self.index}&wait={wait}{mode}", timeout_s=60)
        if reply.status != 200:
            return self.data
        if mode and int(reply.headers.get("X-Consul-LastContact", 0)) > self.max_stale_ms:
            return self.poll(wait, "")
        index = int(reply.headers["X-Consul-Index"])
        if index < self.index:
            self.index = 0
            return self.poll(wait)
        if index > self.index:
            self.index = index
            self.data = reply.json()
        return self.data


@pytest.mark.parametrize("consul_api", ["1.8", "1.22"])
def test_templates_survive_restarts_and_an_outdated_server(processes: Processes, consul_api: str) -> None:
    settings = f'-hcl=consul_api = "{consul_api}"', "-hcl=connect { enabled = true }"
    cluster = ProcessCluster(processes, ["s1", "s2", "s3"], ["c"], *settings)
    cluster.start()
    cluster.wait_until_healthy(60)
    api = cluster.agents["c"].api
    leaf = Template(api, "/v1/agent/connect/ca/leaf/web")
    first = eventually("a leaf", leaf.poll)
    cluster.agents["c"].process.kill_tree()
    cluster.start("c")
    cluster.wait_until_healthy(60)
    assert leaf.poll("10m")["SerialNumber"] != first["SerialNumber"]
    assert leaf.index > first["ModifyIndex"]

    outdated = cluster.others(cluster.leading())[0]
    others = cluster.others(outdated)
    outdated.process.kill_tree()
    killed_at = time.monotonic()
    api.done("/v1/catalog/register", {"Node": "n", "Address": "192.0.2.1", "Service": {"Service": "web"}})
    web = Template(api, WEB)
    instances = eventually("web is rendered", web.poll)
    eventually("web is watched", lambda: api.get(f"{WEB}?cached").headers["X-Cache"] == "HIT")
    for server in others:
        server.process.kill_tree()
    outage_at = time.monotonic()
    cluster.start(outdated.name)
    eventually("the client has a server", lambda: "has older data" in cluster.agents["c"].process.log, 60)

    assert web.poll() == instances
    for at, since, expected in ((api, outage_at, instances), (outdated.api, killed_at, [])):
        for mode in ("stale", "cached&stale", "cached&stale", "cached&stale"):
            age_s = time.monotonic() - since
            reply = at.get(f"{WEB}?{mode}", timeout_s=60)
            if reply.status != 500 or (at is api and "cached" in mode):
                assert reply.json() == expected
                assert reply.headers["X-Consul-KnownLeader"] == "false"
                assert int(reply.headers["X-Consul-LastContact"]) >= age_s * 1000
    assert api.get("/v1/catalog/node/n?stale", timeout_s=60).status == 500
    assert api.get(f"{WEB}?stale&max_stale=100ms", timeout_s=60).status == 500
    assert api.get("/v1/operator/raft/configuration?stale", timeout_s=60).json()["Servers"]
    moved = Template(outdated.api, WEB, index=web.index, data=instances)
    assert moved.poll() == instances, "an agent that never saw the newer data does not undo it either"
    assert Template(outdated.api, WEB, max_stale_ms=(time.monotonic() - killed_at) * 1000).poll() is None
    older = Template(outdated.api, WEB)
    assert not older.poll()

    cluster.start(*(server.name for server in others))
    assert eventually("the older result is replaced", lambda: older.poll("10m"), 60) == instances
    eventually("the age ends", lambda: api.get(f"{WEB}?cached").headers["X-Consul-KnownLeader"] == "true", 30)
