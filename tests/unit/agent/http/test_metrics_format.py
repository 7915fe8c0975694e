"""`/v1/agent/metrics` chooses its format by the Accept header, as Consul does."""

import pytest

from rostra.agent.api.agent.metrics import accepts_prometheus

PROMETHEUS_2 = "application/openmetrics-text; version=0.0.1,text/plain;version=0.0.4;q=0.5,*/*;q=0.1"
PROMETHEUS_3 = (
    "application/openmetrics-text;version=1.0.0;escaping=allow-utf-8;q=0.6,"
    "application/openmetrics-text;version=0.0.1;q=0.5,"
    "text/plain;version=1.0.0;escaping=allow-utf-8;q=0.4,text/plain;version=0.0.4;q=0.3,*/*;q=0.2"
)


@pytest.mark.parametrize(
    "accept",
    [
        PROMETHEUS_2,
        PROMETHEUS_3,
        "Application/OpenMetrics-Text",
        "text/plain;version=0.0.4;q=1,*/*;q=0.1",
        "text/plain; version=0.4.0",  # the spelling in Consul's source
        "text/plain;version=1.0.0;escaping=underscores",
        'application/json, text/plain; charset=utf-8; version="0.0.4"',
    ],
)
def test_scrapers_get_the_text_format(accept):
    assert accepts_prometheus(accept)


@pytest.mark.parametrize(
    "accept",
    [
        "",
        "*/*",
        "application/json",
        "application/json, text/plain, */*",  # axios
        "text/plain, text/*, */*",  # an HTTP check
        "application/openmetrics-text;q=0, application/json",
        ";,=;",
    ],
)
def test_other_clients_get_json(accept):
    assert not accepts_prometheus(accept)
