import math
from collections import Counter
from dataclasses import dataclass, field
from datetime import UTC, datetime

import pytest

from rostra.runtime.observability.metrics import Histogram, Metrics, counters_to_map, durations


def test_counters_gauges_and_samples_have_consul_s_json_form():
    metrics = Metrics()
    metrics.count("http.hot", 3)
    metrics.count("http.hot")
    metrics.gauge("cache.bytes", lambda: 7)
    metrics.histogram("api.http", {"method": "GET"}).add(2.0)
    metrics.histogram("api.http", {"method": "GET"}).add(4.0)
    out = metrics.to_json(datetime(2026, 11, 22, 18, 0, tzinfo=UTC))
    assert out["Timestamp"] == "2026-11-22 18:00:00 +0000 UTC"
    assert out["Gauges"] == [{"Name": "consul.cache.bytes", "Value": 7, "Labels": {}}]
    assert out["Counters"][0]["Name"] == "consul.http.hot"
    assert out["Counters"][0]["Count"] == 4
    assert out["Counters"][0]["Sum"] == 4
    (sample,) = out["Samples"]
    assert sample["Labels"] == {"method": "GET"}
    assert sample["Count"] == 2
    assert sample["Sum"] == 6.0
    assert sample["Min"] == 2.0
    assert sample["Max"] == 4.0
    assert sample["Mean"] == 3.0
    assert round(sample["Stddev"], 3) == 1.414


def test_prometheus_text_has_one_family_per_name_and_cumulative_buckets():
    metrics = Metrics()
    metrics.count("rpc.request")
    metrics.gauge("autopilot.healthy", 1)
    metrics.histogram("loop.step", {"path": 'a"b\\c\n'}).add(0.7)
    metrics.histogram("loop.step", {"path": 'a"b\\c\n'}).add(99999.0)
    text = metrics.to_prometheus()
    lines = text.splitlines()
    assert "# TYPE consul_rpc_request counter" in lines
    assert "consul_rpc_request 1" in lines
    assert "consul_autopilot_healthy 1" in lines
    assert "# TYPE consul_loop_step histogram" in lines
    label = r'path="a\"b\\c\n"'
    assert f'consul_loop_step_bucket{{{label},le="1"}} 1' in lines
    assert f'consul_loop_step_bucket{{{label},le="+Inf"}} 2' in lines
    assert f"consul_loop_step_count{{{label}}} 2" in lines
    assert text.endswith("\n")


def test_a_broken_gauge_hides_no_other():
    metrics = Metrics()
    metrics.gauge("broken", lambda: 1 / 0)
    metrics.gauge("whole", 2)
    assert [g["Name"] for g in metrics.to_json()["Gauges"]] == ["consul.whole"]


def test_a_summary_tells_quantiles_of_the_last_seconds_and_totals_since_the_start():
    metrics = Metrics()
    http = metrics.summary("api.http", {"method": "GET"})
    assert 'consul_api_http{method="GET",quantile="0.5"} NaN\n' in metrics.to_prometheus()
    for _ in range(100):
        http.add(0.9)
    lines = metrics.to_prometheus().splitlines()
    assert "# TYPE consul_api_http summary" in lines
    assert 'consul_api_http_count{method="GET"} 100' in lines
    assert any(line.startswith('consul_api_http{method="GET",quantile="0.99"} 0.99') for line in lines)


def test_quantiles_cover_only_recent_values():
    latencies = Histogram((1.0, 2.0, 4.0))
    latencies.quantiles(now=0.0)
    for value in (0.5, 0.5, 3.0, 3.0):
        latencies.add(value)
    assert latencies.quantiles(now=5.0) == pytest.approx({0.5: 1.0, 0.9: 3.6, 0.99: 3.96})
    assert latencies.quantiles(now=10.0)[0.5] == 1.0
    latencies.add(100.0)
    assert latencies.quantiles(now=20.0) == pytest.approx({0.5: 52.0, 0.9: 90.4, 0.99: 99.04})
    assert math.isnan(latencies.quantiles(now=30.0)[0.5])


def test_nested_maps_become_typed_metrics_with_dotted_names() -> None:
    commit = {"count": 3, "sum_s": 4.5, "max_s": 2.0, "buckets": {"0.1": 1, "inf": 2}}
    nested = {"raft": {"term": 3, "leader": "a", "elections": 4, "commit": commit}, "counts": {"reads": 5}, "up": True}
    metrics = Metrics()
    metrics.take("server", nested, counters={"counts", "elections"})
    text = metrics.to_prometheus()
    for name, kind, line in (
        ("raft_term", "gauge", "raft_term 3"),
        ("up", "gauge", "up 1"),
        ("raft_elections", "counter", "raft_elections 4"),
        ("counts_reads", "counter", "counts_reads 5"),
        ("raft_commit", "histogram", 'raft_commit_bucket{le="+Inf"} 3'),
        ("raft_commit", "histogram", "raft_commit_sum 4.5"),
        ("raft_commit", "histogram", "raft_commit_count 3"),
    ):
        assert f"# TYPE consul_server_{name} {kind}\n" in text
        assert f"\nconsul_server_{line}\n" in text
    (sample,) = metrics.to_json()["Samples"]
    assert sample["Count"] == 3
    assert sample["Sum"] == 4.5
    assert sample["Min"] == 0
    assert sample["Max"] == 2.0


@dataclass
class Counted:
    denied: int = 2
    closed: Counter[str] = field(default_factory=lambda: Counter(done=1))
    sync: Histogram = field(default_factory=durations)


def test_counters_in_fields_are_plain_maps_and_histograms_have_their_buckets() -> None:
    counted = Counted()
    counted.sync.add(0.0002)
    counted.sync.add(2.0)
    shown = counters_to_map(counted)
    assert shown["denied"] == 2
    assert shown["closed"] == {"done": 1}
    buckets = shown["sync"].pop("buckets")
    assert shown["sync"] == {"count": 2, "sum_s": 2.0002, "max_s": 2.0}
    assert {bound: n for bound, n in buckets.items() if n} == {"0.0002": 1, "inf": 1}


def test_longest_prefix_rule_decides_visibility():
    metrics = Metrics("shop", ["+shop.raft", "-shop.raft.state", "+shop.raft.state"], shows_others=False)
    for name in ("raft.apply", "raft.state.leader", "dns.queries"):
        metrics.count(name)
    assert [one["Name"] for one in metrics.to_json()["Counters"]] == ["shop.raft.apply"]


def test_a_summary_is_also_a_histogram_in_seconds():
    metrics = Metrics()
    metrics.summary("raft.commitTime").add(1.5)
    assert {
        "# TYPE rostra_raft_commit_time_seconds histogram",
        'rostra_raft_commit_time_seconds_bucket{le="0.001"} 0',
        'rostra_raft_commit_time_seconds_bucket{le="0.002"} 1',
        "rostra_raft_commit_time_seconds_sum 0.0015",
    } <= set(metrics.to_prometheus().splitlines())
