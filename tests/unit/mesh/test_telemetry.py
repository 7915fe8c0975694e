"""The kind telemetry, and formats of access logs."""

from typing import Any

import pytest

from rostra.mesh import log_format
from rostra.mesh.entries import decode
from rostra.mesh.kinds.telemetry import Policy, policy_of
from tests.support.mesh_entries import by_key, entry

BACKEND = {"OTLP": "http://collector:4318"}


def faults(name: str, **fields: Any) -> str:
    return "; ".join(map(str, decode({"Kind": "telemetry", "Name": name, **fields})[1]))


def policy(*entries: Any) -> Policy:
    return policy_of("web", lambda key: by_key(*entries).get(key, {}))


@pytest.mark.parametrize(
    "fields",
    [
        {"Backend": BACKEND},
        {"Logs": {"Enabled": True}},
        {"Metrics": {"Enabled": True}},
        {"Tracing": {"ControlPlane": 100}},
        {"AccessLogs": {"Type": "file", "Path": "a"}},
        {"AccessLogs": {"TextFormat": "a forged line"}},
        {"AccessLogs": {"RotateFiles": 1}},
    ],
)
def test_service_entry_cannot_set_destination_or_format(fields: Any) -> None:
    assert "can only be set in the entry telemetry/global" in faults("web", **fields)
    assert not faults("global", **{"Backend": BACKEND} | fields)


@pytest.mark.parametrize(
    ("fields", "said"),
    [
        ({"Tracing": {"Enabled": True}}, "Backend needs one of"),
        ({"Backend": {"OTLP": "http://user:secret@host"}}, "without password"),
        ({"Backend": {"OTLP": "host:4318"}}, "http://HOST:PORT"),
        ({"Backend": {"Zipkin": "http://host"}, "Logs": {"Enabled": True}}, "Logs need Backend.OTLP"),
        ({"AccessLogs": {"Type": "file", "Path": "/etc/passwd"}}, "access_log_dir"),
    ],
)
def test_an_entry_that_cannot_work_is_refused(fields: Any, said: str) -> None:
    assert said in faults("global", **fields)


@pytest.mark.parametrize("operator", ["ENVIRONMENT(HOME)", "FILE_CONTENT(/a)", "CEL(request)", "REQ(a?Authorization)"])
def test_secret_operators_are_never_requested_from_envoy(operator: str) -> None:
    logs = {"TextFormat": f"a %{operator}% %REQ(x-shop)%"}
    assert "in column 3 cannot be logged" in faults("global", AccessLogs=logs)
    assert log_format.extras(logs) == ["REQ(X-SHOP)"]


def test_formats_keep_types_and_escape_what_callers_send() -> None:
    line = {"response_code": 200, "user_agent": 'a"\nb'}
    form = {"code": "%RESPONSE_CODE%", "in": ["%REQ(user-agent):1% %ROUTE_NAME% 5%%"]}
    assert log_format.filled(form, line) == {"code": 200, "in": ["a - 5%"]}
    assert log_format.as_text('"%REQ(USER-AGENT)%"\n', line) == r'"a\"\nb"'


def test_service_entry_overrides_single_global_fields() -> None:
    general = entry("telemetry", "global", Backend=BACKEND, Tracing={"Enabled": True, "Tags": {"env": "prod"}})
    tracing = {"Enabled": True, "Sampling": 0, "Tags": {"env": "x", "team": "a"}}
    own = entry("telemetry", "web", Tracing=tracing, AccessLogs={"Enabled": True})
    assert policy(own) == policy(general, entry("telemetry", "web", Tracing={"Enabled": False})) == Policy()
    found = policy(general, own)
    assert found.tracing["Sampling"] == 0
    assert found.tracing["Tags"] == {"env": "prod", "team": "a"}
    assert found.logs == {}
    assert policy(own, entry("proxy-defaults", "global", AccessLogs={"Type": "stderr"})).logs["Type"] == "stderr"
