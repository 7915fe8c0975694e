"""Behaviour that programs rely on, and that a replay cannot record."""

import json
import shutil
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from dataclasses import dataclass
from http.client import HTTPConnection

import pytest

from tests.support.processes import ROSTRA, Api, Process, ProcessCluster, Processes, eventually

pytestmark = [pytest.mark.slow, pytest.mark.e2e]


@dataclass
class Site:
    """Three servers and a client. The server process of s3 runs beside its agent, as under systemd."""

    processes: Processes
    cluster: ProcessCluster
    server: Process | None = None

    def start_server(self) -> None:
        flags = [flag for flag in self.cluster.agents["s3"].argv[1:] if flag != "-server"]
        self.server = self.processes.start([*ROSTRA, "server", *flags])


@pytest.fixture(scope="module")
def running(module_processes):
    processes = module_processes
    cluster = ProcessCluster(processes, ["s1", "s2", "s3"], ["c1"])
    cluster.start()
    cluster.wait_until_healthy()
    site = Site(processes, cluster)
    cluster.agents["s3"].process.stop()
    site.start_server()
    eventually("its socket exists", (processes.directory / "s3/server/core.sock").exists, 20)
    cluster.start("s3")
    yield site
    site.server.stop()
    for agent in cluster.agents.values():
        agent.process.stop()
        shutil.rmtree(agent.data_dir)


@pytest.fixture
def site(running):
    if running.server.popen.poll() is not None:
        running.start_server()
    running.cluster.wait_until_healthy()
    return running


def new_session(api: Api) -> str:
    return api.put("/v1/session/create", {"LockDelay": "0s", "Checks": [], "NodeChecks": []}).json()["ID"]


def modify_indexes(api: Api, key: str) -> list[int]:
    """Write a secret, change the key in each way that keeps its value, and return every ModifyIndex that it had."""
    path = f"/v1/kv/{key}"
    session = new_session(api)
    recreate = [{"KV": {"Verb": "delete", "Key": key}}, {"KV": {"Verb": "set", "Key": key, "Value": "c2VjcmV0"}}]
    indexes = []
    for target, body in (
        (path, b"secret"),
        (path, b"secret"),
        ("/v1/txn", recreate),
        (f"{path}?acquire={session}", b"secret"),
        (f"{path}?release={session}", b"secret"),
        (f"{path}?acquire={session}", b"secret"),
        (f"/v1/session/destroy/{session}", None),
    ):
        api.done(target, body)
        indexes.append(api.get(path).json()[0]["ModifyIndex"])
    return indexes


@pytest.mark.parametrize("selection", ["key?", "?recurse&"])
def test_every_modify_index_selects_its_version_for_a_purge(site, selection):
    api = site.cluster.agents["c1"].api
    eventually("history is enabled", lambda: api.put("/v1/rostra/history/prefix/app/").status == 200)
    for step in range(7):
        prefix = f"app/{len(selection)}-{step}/"
        index = modify_indexes(api, f"{prefix}key")[step]
        api.write_key(f"{prefix}key", "harmless")

        purged = api.request("DELETE", f"/v1/rostra/history/kv/{prefix}{selection}version={index}")

        assert purged.json()["Purged"] == 1, step
        assert "c2VjcmV0" not in api.get(f"/v1/rostra/history/kv/{prefix}key").text


def test_purge_by_an_index_that_the_key_never_had_only_warns(site):
    api = site.cluster.agents["c1"].api
    eventually("history is enabled", lambda: api.put("/v1/rostra/history/prefix/app/").status == 200)
    session = new_session(api)
    others = []
    for operation in ("", f"acquire={session}", f"release={session}"):
        api.done(f"/v1/kv/app/kept/key?{operation}", b"kept")
        api.write_key("other", operation)
        others.append(api.get("/v1/kv/other").json()[0]["ModifyIndex"])
    api.write_key("app/kept/key", "current")
    for index in (1, *others):
        for selection in ("key?", "?recurse&"):
            response = api.request("DELETE", f"/v1/rostra/history/kv/app/kept/{selection}version={index}")
            assert response.json()["Purged"] == 0
            assert "nothing is purged" in response.headers["X-Rostra-Warning"]


def test_status_fails_at_the_agent_of_a_stopped_server(site):
    site.server.stop()
    eventually("the others have a leader", lambda: site.cluster.agents["s1"].api.write_key("up", ""), 30)
    api = site.cluster.agents["s3"].api
    with ThreadPoolExecutor() as pool:
        responses = pool.map(lambda name: api.get(f"/v1/status/{name}", timeout_s=60), ("leader", "peers"))
    assert [response.status for response in responses] == [500, 500]


def test_watches_of_configuration_outlast_an_outage_and_those_of_locks_fail(site):
    cluster = site.cluster
    api = cluster.agents["c1"].api
    session = new_session(api)
    api.write_key("config/a", "old")
    api.done(f"/v1/kv/job/leader?acquire={session}")
    api.done(f"/v1/kv/pool/{session}?acquire={session}")
    api.write_key("pool/.lock", json.dumps({"Limit": 2, "Holders": [session]}))
    of_config = ("kv/config/a?", "kv/config/a?raw&consistent", "kv/config/b?", "kv/config/?recurse", "kv/config/?keys")
    of_locks = ("kv/job/leader?raw", "kv/pool/?recurse", "kv/pool/.lock?", "kv/pool/?keys", f"session/info/{session}?")

    with ExitStack() as connections:

        def watch(name: str, path: str) -> HTTPConnection:
            at = cluster.agents[name].api
            target = f"/v1/{path}&index={at.get(f'/v1/{path}').headers['X-Consul-Index']}"
            connection = connections.enter_context(closing(HTTPConnection(at.host, at.port, timeout=120)))
            connection.request("GET", target)
            at.get(f"{target}&wait=50ms")  # by its end, the first request is waiting
            return connection

        watchers = {(name, path): watch(name, path) for name in ("c1", "s1") for path in of_config}
        holders = {(name, path): watch(name, path) for name in ("c1", "s1") for path in of_locks}
        site.server.stop()
        cluster.agents["s2"].process.stop()
        assert statuses(holders) == dict.fromkeys(holders, 500)
        cluster.start("s2")
        eventually("writes work again", lambda: api.write_key("config/a", "new") and api.write_key("config/b", ""), 40)

        assert statuses(watchers) == dict.fromkeys(watchers, 200)


def statuses(waiting: dict[tuple[str, str], HTTPConnection]) -> dict[tuple[str, str], int]:
    return {request: connection.getresponse().status for request, connection in waiting.items()}
