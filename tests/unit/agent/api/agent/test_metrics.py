"""`/v1/agent/metrics`, for the agent and its server process."""

import json
from types import SimpleNamespace
from typing import Any

SERVER_STATS: dict[str, Any] = {"counts": {"reads": 5}, "raft": {"term": 2, "elections": 1}}


async def test_metrics_are_served_as_json_and_for_prometheus(api):
    api.agent.metrics.count("http.requests")
    names = [counter["Name"] for counter in (await api.get("/v1/agent/metrics")).json["Counters"]]
    assert "consul.http.requests" in names
    prometheus = await api.get("/v1/agent/metrics?format=prometheus")
    assert "consul_http_requests 1" in prometheus.text.splitlines()
    assert prometheus.headers["Content-Type"] == "text/plain; version=0.0.4; charset=utf-8"


async def test_server_process_metrics_have_their_types(serve):
    api = await serve(server_process=SimpleNamespace())
    api.servers.replies["server.metrics"] = SERVER_STATS
    lines = (await api.get("/v1/agent/metrics?format=prometheus")).text.splitlines()
    assert {
        "# TYPE consul_server_counts_reads counter",
        "consul_server_counts_reads 5",
        "# TYPE consul_server_raft_term gauge",
        "# TYPE consul_server_raft_elections counter",
    } <= set(lines)


async def test_a_stream_of_metrics_begins_at_once(api):
    head, _, rest = (
        await api.raw(b"GET /v1/agent/metrics/stream HTTP/1.1\r\nHost: a\r\n\r\n", until=b"]}\n\r\n")
    ).partition(b"\r\n\r\n")
    assert b"Transfer-Encoding: chunked" in head
    assert {"Timestamp", "Gauges", "Counters", "Samples"} <= set(json.loads(rest.split(b"\r\n")[1]))


async def test_dashboards_made_for_consul_find_its_names(serve):
    api = await serve(server_process=SimpleNamespace())
    servers = {
        "s1": {"healthy": True, "lag": 0, "last_contact_ms": 0},
        "s2": {"healthy": False, "lag": 7, "last_contact_ms": 90},
    }
    api.servers.replies["server.metrics"] = {
        "consul": {"gauges": {"server.isLeader": 1}, "counters": {"raft.apply": 3}},
        "autopilot": {"healthy": False, "failure_tolerance": 0, "servers": servers},
        "raft": {"commit": {"count": 2, "sum_s": 0.003, "max_s": 0.002, "buckets": {"0.001": 1, "0.002": 1, "inf": 0}}},
    }
    lines = (await api.get("/v1/agent/metrics?format=prometheus")).text.splitlines()
    assert {
        "consul_server_isLeader 1",
        "consul_raft_apply 3",
        "consul_autopilot_healthy 0",
        'consul_autopilot_server_healthy{server="s2"} 0',
        'consul_autopilot_server_lag{server="s2"} 7',
        "consul_raft_leader_lastContact_sum 90",
        "# TYPE consul_raft_commitTime summary",
        "consul_raft_commitTime_sum 3",
        "consul_raft_commitTime_count 2",
    } <= set(lines)
    assert not [line for line in lines if line.startswith(("consul_server_autopilot", "consul_server_consul"))]
