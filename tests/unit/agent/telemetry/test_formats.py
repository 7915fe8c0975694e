"""The encoding of metrics and spans."""

import json

from opentelemetry.proto.metrics.v1.metrics_pb2 import Metric

from rostra.agent.telemetry.formats import Span, datadog_span, otlp_metrics, otlp_span, zipkin_span
from rostra.runtime.observability.metrics import BUCKETS_MS, Metrics
from tests.support.collector import attributes, parsed


def test_each_format_names_the_other_end_if_it_is_known() -> None:
    span = Span("web", "TCP db", "client", "a" * 32, "b" * 16, "", 1, 1, {}, peer="db")
    assert zipkin_span(span, {})["remoteEndpoint"] == {"serviceName": "db"}
    assert datadog_span(span, {})[0]["meta"]["peer.service"] == "db"
    assert [one["key"] for one in otlp_span(span, {})["attributes"]] == ["peer.service", "service.peer.name"]
    assert "remoteEndpoint" not in zipkin_span(span._replace(peer=None), {})


def test_each_kind_of_metric_keeps_its_name_labels_and_values() -> None:
    metrics = Metrics()
    labels = {"check": 'a "b"} 1\\n\n'}
    metrics.count("asked", 3, labels)
    metrics.gauge("key.count", 1.5)
    metrics.summary("idle")
    for ms in (0.1, 0.4, 0.5, 99_999):
        metrics.histogram("step").add(ms)
        metrics.summary("commit").add(ms)
    found = {one["name"]: parsed(json.dumps(one), Metric()) for one in otlp_metrics(metrics.to_prometheus(), 1, 2)}
    (asked,) = found["consul_asked"].sum.data_points
    (step,) = found["consul_step"].histogram.data_points
    assert asked.as_double == 3
    assert attributes(asked) == labels
    assert asked.start_time_unix_nano == 1
    assert found["consul_key_count"].gauge.data_points[0].as_double == 1.5
    assert step.count == 4
    assert step.sum == 100_000
    assert tuple(step.explicit_bounds) == BUCKETS_MS
    assert step.bucket_counts == [1, 2, *[0] * (len(BUCKETS_MS) - 2), 1]
    assert [one.quantile for one in found["consul_commit"].summary.data_points[0].quantile_values] == [0.5, 0.9, 0.99]
    assert not found["consul_idle"].summary.data_points[0].quantile_values
