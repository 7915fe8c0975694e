"""`-format=json` prints one JSON document, and keeps the exit status of the text form."""

import json

import pytest

from rostra.cli.main import NOUNS, commands_of

#: The commands that do not take -format=json, by reason. Every other command must take it.
WITHOUT_JSON = {
    "runs a program": "agent, server, connect envoy, connect proxies, connect proxy, exec, lock, snapshot agent",
    "prints or writes a file in its own format": """audit export, completion, completion words, connect ca csr, debug,
        intention suggest, keygen, login, snapshot save, tls ca create, tls cert create, tls seal, tls unseal""",
    "only succeeds or fails": "config validate, keyring, mesh wait, validate",
    "makes a change": """config apply, config delete, config write, connect ca import, connect ca rotate,
        connect ca set-config, connect expose, force-leave, init, intention create, intention delete, join,
        acl policy purge, config purge, intention purge, kv purge, history disable, history enable, history limits,
        link accept, link block, link remove, link unblock, peering delete, peering establish, services export,
        join-token revoke, kv delete, kv import, kv put, leave, logout, operator autopilot set-config,
        operator cluster-ca drop-secret, operator cluster-ca rotate, operator cluster-ca take-secret,
        operator guard release, operator guard set-config, operator node restore, operator node revoke,
        operator raft add-peer, operator raft remove-peer, operator raft transfer-leader, proxy log-level,
        migrate attach, migrate front, migrate retire, migrate sidecar,
        migrate grpc, migrate own-ports, migrate keep-redirect, connect keep-redirect,
        query delete, query set, recover apply, recover rebuild, reload, services deregister, services register,
        session destroy, snapshot restore, traffic fault, traffic rollback, traffic shift""",
}
ROW = {"Key": "a", "Value": "eA==", "Flags": 0}
MAINTENANCE = {"_service_maintenance:web": {"ServiceID": "web", "Notes": "disk"}}
COORDINATE = {"Node": "a", "Coord": {"Vec": [0.0] * 8, "Error": 1.0, "Adjustment": 0.0, "Height": 0.001}}


def test_every_command_that_shows_data_takes_format_json():
    without = {
        f"{noun} {name}".strip()
        for noun in NOUNS
        for name, command in commands_of(noun).items()
        if not any(flag.name == "format" and "json" in flag.values for flag in command.flags)
    }
    assert without == {name.strip() for names in WITHOUT_JSON.values() for name in names.split(",")}


def test_json_of_config_diff(agent, rostra_cli, tmp_path):
    agent.on("GET", "/v1/config/service-defaults", [])
    (file := tmp_path / "web.hcl").write_text('Kind = "service-defaults"\nName = "web"\nProtocol = "http"')
    done = rostra_cli("config", "diff", str(file), "-format=json")
    (change,) = json.loads(done.out)
    assert done.status == 2
    assert change["Kind"] == "service-defaults"
    assert change["Name"] == "web"
    assert change["Action"] == "create"
    assert change["Diff"] == rostra_cli("config", "diff", str(file)).out.splitlines()


@pytest.mark.parametrize(
    ("line", "path", "response", "expected", "status"),
    [
        ("kv get a", "kv/a", [ROW], ROW, 0),
        ("kv get a -recurse", "kv/a", [ROW], [ROW], 0),
        ("kv get b -recurse", "kv/a", [ROW], [], 0),
        ("kv get a -keys", "kv/a", ["a", "ab"], ["a", "ab"], 0),
        ("info", "agent/self", {"Stats": {"raft": {"term": "2"}}}, {"raft": {"term": "2"}}, 0),
        ("intention check a b", "connect/intentions/check", {"Allowed": False}, {"Allowed": False}, 1),
        ("intention match a", "connect/intentions/match", {"a": None}, [], 0),
        ("query list", "query", [], [], 0),
        ("query execute q", "query/q/execute", {"Nodes": []}, [], 0),
        ("maint", "agent/checks", MAINTENANCE, {"Node": None, "Services": [{"ID": "web", "Reason": "disk"}]}, 0),
        ("operator usage instances", "operator/usage", {"Usage": {"dc1": {"Nodes": 1}}}, {"dc1": {"Nodes": 1}}, 0),
        ("rtt a a", "coordinate/nodes", [COORDINATE], {"Nodes": ["a", "a"], "Milliseconds": 2.0, "Pool": "LAN"}, 0),
        ("audit verify", "operator/audit", b'{"End": 1}\n', [], 0),
    ],
)
def test_json_of_what_the_agent_returns(agent, rostra_cli, line, path, response, expected, status):
    agent.on("GET", f"/v1/{path}", response)
    done = rostra_cli(*line.split(), "-format=json")
    assert done.status == status
    assert json.loads(done.out) == expected
    assert done.err == ""


def test_json_of_policy_lint(rostra_cli, tmp_path):
    (file := tmp_path / "empty.hcl").write_text("")
    done = rostra_cli("acl", "policy", "lint", str(file), "-format=json")
    assert done.status == 1
    assert json.loads(done.out) == [{"Where": str(file), "Message": "it grants nothing"}]


def test_json_of_traces(rostra_cli, tmp_path):
    span = {"traceId": "ab", "spanId": "1", "name": "GET", "startTimeUnixNano": "5", "endTimeUnixNano": "12"}
    (file := tmp_path / "traces").write_text(json.dumps({"resourceSpans": [{"scopeSpans": [{"spans": [span]}]}]}))
    summary = {"TraceID": "ab", "Name": "unknown: GET", "DurationNs": 7, "SpanCount": 1, "FailedCount": 0}
    assert json.loads(rostra_cli("trace", "list", str(file), "-format=json").out) == [summary]
    shown = json.loads(rostra_cli("trace", "show", str(file), "-format=json").out)
    assert [(one["SpanID"], one["StartNs"]) for one in shown["Spans"]] == [("1", 5)]
