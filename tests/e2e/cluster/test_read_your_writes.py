"""Read-your-writes consistency of the agent API, through a server's agent and through a client agent."""

import socket
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

from tests.support.processes import Api, ProcessCluster, Processes, eventually

pytestmark = [pytest.mark.slow, pytest.mark.e2e]


def shown(api: Api, path: str, body: Any, read: str, fits: Callable[[Any], bool]) -> bool:
    """The read right after a change shows it. False: the agent has said that the catalog is late, and so it came."""
    answer = api.put(f"/v1/agent/{path}", body, timeout_s=60)
    assert answer.status == 200, (path, answer.text)
    if "X-Rostra-Synced" in answer.headers:
        eventually(path, lambda: fits(api.get(f"/v1/{read}").json()))
        return False
    assert fits(rows := api.get(f"/v1/{read}", timeout_s=60).json()), (path, rows)
    return True


def life_of(api: Api, name: str) -> list[bool]:
    """Each change that a service can have."""
    check = f"k{name}"
    more = {"Name": f"more{name}", "ServiceID": name, "TTL": "1h"}
    service = {"Name": name, "Port": 1, "Check": {"TTL": "1h", "CheckID": check}}
    catalog = f"catalog/service/{name}"
    passing = f"health/service/{name}?passing"
    checks = f"health/checks/{name}"
    said = {"Status": "warning", "Output": "said"}
    return [
        shown(api, "service/register", service, catalog, lambda rows: len(rows) == 1),
        shown(api, f"check/pass/{check}", None, passing, lambda rows: len(rows) == 1),
        shown(api, f"check/warn/{check}", None, checks, lambda rows: rows[0]["Status"] == "warning"),
        shown(api, f"check/fail/{check}", None, passing, lambda rows: rows == []),
        shown(api, f"check/update/{check}", said, checks, lambda rows: rows[0]["Output"] == "said"),
        shown(api, "check/register", more, checks, lambda rows: len(rows) == 2),
        shown(api, f"check/deregister/more{name}", None, checks, lambda rows: len(rows) == 1),
        shown(api, f"service/maintenance/{name}?enable=true", None, checks, lambda rows: len(rows) == 2),
        shown(api, f"service/maintenance/{name}?enable=false", None, checks, lambda rows: len(rows) == 1),
        shown(api, f"service/deregister/{name}", None, catalog, lambda rows: rows == []),
    ]


@pytest.mark.parametrize("through", ["leader", "follower", "client"])
def test_a_read_after_an_acknowledged_change_of_the_agent_shows_it(cluster: ProcessCluster, through: str) -> None:
    leader = cluster.leading()
    agent = {"leader": leader, "follower": cluster.others(leader)[0], "client": cluster.agents["c1"]}[through]
    with ThreadPoolExecutor(4) as pool:
        lives = list(pool.map(lambda i: life_of(agent.api, f"{through}{i}"), range(12)))
    assert all(map(any, zip(*lives))), lives  # no kind of change is always late
    node = f"health/node/{agent.name}"
    shown(agent.api, "maintenance?enable=true&reason=x", None, node, lambda rows: "_node_maintenance" in str(rows))
    shown(agent.api, "maintenance?enable=false", None, node, lambda rows: "_node_maintenance" not in str(rows))


def test_change_completes_after_its_client_disconnects(cluster: ProcessCluster) -> None:
    api = cluster.agents["c1"].api
    for i in range(10):
        body = b'{"Name": "gone%d", "Check": {"TTL": "1h"}}' % i
        with socket.create_connection((api.host, api.port)) as client:
            head = f"PUT /v1/agent/service/register HTTP/1.1\r\nHost: x\r\nContent-Length: {len(body)}\r\n\r\n"
            client.sendall(head.encode() + body)
    names = {f"gone{i}" for i in range(10)}
    eventually("all are there", lambda: names <= set(api.get("/v1/agent/services").json()))
    eventually("in the catalog as well", lambda: names <= set(api.get("/v1/catalog/services").json()))


@pytest.mark.long
def test_without_a_leader_change_is_acknowledged_in_time_with_a_sync_error(
    processes: Processes,
) -> None:
    cluster = ProcessCluster(processes, ["a1", "a2", "a3"], ["c9"])
    cluster.start()
    cluster.wait_until_healthy()
    client = cluster.agents["c9"]
    for name in ("a1", "a2"):
        cluster.agents[name].process.kill_tree()
    answer = client.api.put("/v1/agent/service/register", {"Name": "late"}, timeout_s=40)
    assert answer.status == 200
    assert answer.headers["X-Rostra-Synced"] == "false"
    assert answer.headers["X-Rostra-Sync-Error"]
    cluster.start("a1")

    def acknowledged() -> bool:
        return "X-Rostra-Synced" not in client.api.put("/v1/agent/service/register", {"Name": "late"}).headers

    eventually("it is acknowledged again", acknowledged, 25.0)
    assert len(client.api.get("/v1/catalog/service/late").json()) == 1
