"""Exports to a collector in the mesh are recognized, and no other call is."""

import pytest

from rostra.agent.telemetry.exporter import collector_services, is_export

UPSTREAMS = [{"destination_name": "Zipkin", "local_bind_port": 9411}, {"destination_name": "db"}]


@pytest.mark.parametrize(
    ("url", "destination", "protocol", "user_agent", "expected"),
    [
        ("http://127.0.0.1:9411", "zipkin", "HTTP/1.1", "Rostra/1", True),
        ("http://localhost:9411/api/v2/spans", "zipkin", None, None, True),
        ("http://127.0.0.1:9411", "zipkin", "HTTP/1.1", "curl", False),
        ("http://127.0.0.1:9411", "db", "HTTP/1.1", "Rostra/1", False),
        ("http://zipkin.test:9411", "zipkin", None, None, False),
        ("http://127.0.0.1", "db", None, None, False),
        ("http://127.0.0.1:port", None, None, None, False),
    ],
)
def test_is_export(url, destination, protocol, user_agent, expected):
    collectors = collector_services({"Zipkin": url}, [{}, {"upstreams": UPSTREAMS}])
    record = {"destination": destination, "protocol": protocol, "user_agent": user_agent}
    assert is_export(record, collectors) == expected
