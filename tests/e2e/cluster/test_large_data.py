"""Large reads and commands cause no election and lose no lock, on three servers and two client agents.

The test prints the elections and the slowest session renewal of each event. It needs a quiet machine.
`ROSTRA_SCALE=0.02` shrinks the data and the durations.
"""

import json
import os
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from functools import partial

import pytest

from bench.compare import large_data
from bench.compare.cluster import PATIENCE_S, running_cluster
from bench.compare.large import blocking_queries
from bench.processes import ROSTRA, eventually
from tests.support.processes import new_host

pytestmark = [pytest.mark.e2e, pytest.mark.long, pytest.mark.alone, pytest.mark.timeout(1200)]

SCALE = float(os.environ.get("ROSTRA_SCALE", "1"))
KEYS = int(large_data.KEYS * SCALE)
ROUTERS = int(1250 * SCALE)
WATCHERS = int(1000 * SCALE)
LOOP_S = max(1.0, 12 * SCALE)
RENEW_EVERY_S = 0.05
DELETE_EVERY_S = 1.0
LISTING = "/v1/kv/app/vault/?keys&separator=/"
RECURSE = "/v1/kv/app/vault/?recurse"


def test_no_event_causes_an_election_or_loses_a_lock(processes, capsys):
    network = new_host().rpartition(".")[0] + "."
    problems = []
    with running_cluster(ROSTRA, network, is_consul=False, clients=2) as cluster, capsys.disabled():
        print(f"\n{'Event':<58}Elections  Slowest renewal  Statuses")
        for name, event in events(cluster):
            before = term(cluster)
            with holding_locks(cluster.fleet.clients) as holders:
                statuses = Counter(event())
                wait_until_applied(cluster)
            elections = term(cluster) - before
            slowest_s = max(holder.result()[0] for holder in holders)
            print(f"{name:<58}{elections:>9}{slowest_s:>15.2f} s  {dict(statuses)}", flush=True)
            if elections:
                problems.append(f"{name}: {elections} elections")
            if not all(holder.result()[1] for holder in holders):
                problems.append(f"{name}: a lock was lost")
            if statuses and (200 not in statuses or statuses.keys() - {200, 429}):
                problems.append(f"{name}: statuses {dict(statuses)}")
        assert problems == []


def events(cluster):
    """Load the data of each event, and then yield its name and a function that plays it and returns HTTP statuses."""
    client = cluster.fleet.clients[0]
    large_data.keys(cluster, KEYS)
    yield f"Nothing, with {KEYS:,} keys", list
    yield "One top-level listing at the leader", partial(send, cluster.leader(), "GET", LISTING)
    yield "That listing in a loop, 12 connections", partial(read_in_loop, cluster.leader(), LISTING, 12)
    yield "That loop at a client agent, 2 connections", partial(read_in_loop, client, LISTING, 2)

    kept, deleted = large_data.FOLDERS
    deletion = [{"KV": {"Verb": "delete-tree", "Key": deleted}}]
    yield f"delete-tree of {KEYS * 2 // 5:,} keys in a transaction", partial(send, client, "PUT", "/v1/txn", deletion)
    assert eventually("the deletion", PATIENCE_S, lambda: client.get(LISTING) == [kept])

    folders = client.get(f"/v1/kv/{kept}?keys&separator=/")
    for folder in folders[len(folders) // 3 :]:
        assert send(client, "DELETE", f"/v1/kv/{folder}?recurse") == [200]
    for connections in (4, 12):
        name = f"?recurse loop, {connections} connections; 80% of the keys deleted"
        yield name, partial(read_in_loop, cluster.leader(), RECURSE, connections)

    resolver = store_routers(cluster) | {"ConnectTimeout": "3s"}
    yield f"Edit of a resolver that {ROUTERS:,} routers share", partial(send, client, "PUT", "/v1/config", resolver)

    large_data.tokens(cluster, WATCHERS)
    with blocking_queries(cluster, WATCHERS):
        yield f"One token deleted per second, {WATCHERS:,} watchers", partial(delete_tokens, client)


def send(node, method, path, body=None):
    return [node.request(method, path, body, timeout_s=2 * PATIENCE_S).status]


def read_in_loop(node, path, connections):
    """Repeat a read on each connection. A write before each read makes it miss the cache."""
    ends = time.monotonic() + LOOP_S

    def repeat(_):
        statuses = []
        while time.monotonic() < ends:
            written = send(node, "PUT", f"/v1/kv/{large_data.key(0)}", str(time.monotonic()))
            statuses += send(node, "GET", path) if written == [200] else written
        return statuses

    with ThreadPoolExecutor(connections) as pool:
        return [status for statuses in pool.map(repeat, range(connections)) for status in statuses]


def store_routers(cluster):
    """Store routers to one service, and return the resolver of that service."""
    resolver = {"Kind": "service-resolver", "Name": "shared"}
    defaults = {"Kind": "proxy-defaults", "Name": "global", "Config": {"protocol": "http"}}
    router = {"Kind": "service-router", "Routes": [{"Destination": {"Service": "shared"}}]}
    cluster.put_all("/v1/config", [defaults, resolver])
    cluster.put_all("/v1/config", (router | {"Name": f"routed-{number}"} for number in range(ROUTERS)))
    return resolver


def delete_tokens(node):
    for number in range(int(LOOP_S)):
        token = json.loads(node.put("/v1/acl/token", large_data.token(WATCHERS + number)))
        yield from send(node, "DELETE", f"/v1/acl/token/{token['AccessorID']}")
        time.sleep(DELETE_EVERY_S)


def wait_until_applied(cluster):
    """Wait until every server has applied a new write, and so all earlier ones."""
    path = f"/v1/kv/marks/{time.monotonic_ns()}"
    eventually("a write", PATIENCE_S, lambda: send(cluster.leader(), "PUT", path) == [200])
    servers = cluster.fleet.servers
    eventually("its copies", PATIENCE_S, lambda: all(send(one, "GET", f"{path}?stale") == [200] for one in servers))


def term(cluster):
    """Return the Raft term, which every election raises."""

    def look():
        health = cluster.leader().request("GET", "/v1/operator/autopilot/health")
        return max(server["LastTerm"] for server in json.loads(health.body)["Servers"])

    return eventually("the Raft term", PATIENCE_S, look)


@contextmanager
def holding_locks(agents):
    """Hold a lock through each agent. Yield the futures of `hold`."""
    stop = threading.Event()
    with ThreadPoolExecutor(len(agents)) as pool:
        try:
            yield [pool.submit(hold, agent, acquire(agent), stop) for agent in agents]
        finally:
            stop.set()


def acquire(agent):
    session = json.loads(agent.put("/v1/session/create", {"TTL": "10s"}))["ID"]
    assert json.loads(agent.put(f"/v1/kv/locks/{session}?acquire={session}"))
    return session


def hold(agent, session, stop):
    """Renew until `stop`. Return the longest wait for a renewal, with retries, and whether the lock is still held."""
    slowest_s = 0.0
    renew = partial(send, agent, "PUT", f"/v1/session/renew/{session}")
    while not stop.wait(RENEW_EVERY_S):
        began = time.monotonic()
        eventually("a renewal", PATIENCE_S, lambda: renew() in ([200], [404]))
        slowest_s = max(slowest_s, time.monotonic() - began)
    (key,) = eventually("the lock's key", PATIENCE_S, lambda: agent.get(f"/v1/kv/locks/{session}"))
    return slowest_s, key.get("Session") == session
