"""`/v1/txn` over a plain store; the state's own rules are tested in `tests/unit/server/state/key_value/test_txn.py`."""

from base64 import b64encode
from typing import Any

import pytest

from rostra.agent.settings.table import Config
from rostra.server.state.key_value.kv import GetKey, SetKey
from rostra.server.state.key_value.session import CreateSession
from tests.support.api.server import make_api

SESSION = "8c5a5d4b-6d43-4a0f-9ad5-8b8e2a3c9f01"


def kv(verb: str, key: str = "a", value: str = "", **fields: Any) -> dict[str, Any]:
    return {"KV": {"Verb": verb, "Key": key, "Value": b64encode(value.encode()).decode(), **fields}}


async def test_operations_apply_atomically_and_return_their_rows(api):
    reply = await api.put("/v1/txn", [kv("set", value="1", Flags=7), kv("get"), kv("delete", "b")])
    assert reply.status == 200
    index = api.servers.store.index
    row = {"LockIndex": 0, "Key": "a", "Flags": 7, "Value": None, "CreateIndex": index, "ModifyIndex": index}
    assert reply.json == {"Results": [{"KV": row}, {"KV": row | {"Value": "MQ=="}}], "Errors": None}


async def test_each_failed_operation_is_reported_and_nothing_is_applied(api):
    operations = [kv("set"), kv("get", "no"), kv("cas", "b", Index=9), kv("set", "c")]
    reply = await api.put("/v1/txn", operations)
    assert reply.status == 409
    assert reply.json == {
        "Results": None,
        "Errors": [
            {"OpIndex": 1, "What": 'key "no" doesn\'t exist'},
            {"OpIndex": 2, "What": 'failed to set key "b", index is stale'},
        ],
    }
    assert api.servers.store.evaluate(GetKey("a")).rows() == []


async def test_read_only_transaction_writes_no_raft_entry(api):
    api.servers.apply(SetKey("a", b"1"))
    before = api.servers.store.index
    reply = await api.put("/v1/txn?consistent", [kv("get"), kv("get-tree", ""), {"Node": {"Verb": "get"}}][:1])
    assert reply.status == 200
    assert reply.json["Results"][0]["KV"]["Value"] == "MQ=="
    assert reply.headers["X-Consul-KnownLeader"] == "true"
    assert reply.json["KnownLeader"] is True
    assert api.servers.store.index == before
    assert api.servers.asked[-1][1]["mode"] == "consistent"


@pytest.mark.parametrize(
    ("body", "text"),
    [
        ("", "EOF"),
        ("{}", "expected an array of operations"),
        ("[", "unexpected end of data at line 1 column 2"),
        ("[null]", "[0] must be an object"),
        ('[{"KV": 5}]', "[0].KV must be an object"),
        ([{"Intention": {"Op": "create"}}], 'json: unknown field "Intention"'),
        ([kv("get", Foo=1)], 'json: unknown field "Foo"'),
        ([kv("get", Namespace="team")], 'json: unknown field "[0].KV.Namespace"'),
        ([{}, kv("set", Flags="x")], "[1].KV.Flags must be a whole number"),
        ([kv("set", Flags=-1)], "[0].KV: Flags and Index must not be negative"),
        ([{"KV": {"Verb": "set", "Key": "a", "Value": "?"}}], "[0].KV.Value must be base64"),
    ],
)
async def test_invalid_body_is_a_one_line_error(api, body, text):
    reply = await api.put("/v1/txn", body)
    assert reply.status == 400
    assert reply.text[: 22 + len(text)] == f"Failed to parse body: {text}"
    assert "\n" not in reply.text


async def test_a_transaction_has_sixty_four_operations_at_most(api):
    assert (await api.put("/v1/txn", [kv("set")] * 128)).status == 200
    reply = await api.put("/v1/txn", [kv("get")] * 129)
    assert reply.status == 413
    assert reply.text == "Transaction contains too many operations (129 > 128)"


async def test_a_transaction_may_be_larger_than_a_value_in_it():
    api = await make_api(config=Config(txn_max_bytes=1 << 20))
    value = "x" * (1 << 18)
    assert (await api.put("/v1/txn", [kv("set", value=value), kv("set", value=value)])).status == 200
    reply = await api.put("/v1/txn", [kv("set", value=value * 2 + "x")])
    assert reply.status == 413
    assert reply.text == 'Value for key "a" is too large (524289 > 524288 bytes)'
    reply = await api.put("/v1/txn", [kv("set", value=value * 4)])
    assert reply.status == 413
    assert reply.text.endswith(" limits.txn_max_req_len changes it.")
    await api.server.close(1.0)
    await api.agent.results.close()


@pytest.mark.parametrize(
    ("operation", "why"),
    [
        (kv("set", ""), "Must provide key"),
        (kv("SET"), 'unknown KV verb "SET"'),
        (kv("lock"), "missing session"),
        (kv("lock", Session="x"), "failed session lookup: index error: UUID must be 36 characters"),
        ({"Node": {"Verb": "delete"}}, "Must provide node"),
        ({"Node": {"Verb": "x", "Node": {"Node": "s1"}}}, 'unknown Node verb "x"'),
        ({"Service": {"Verb": "delete", "Node": "s1"}}, "Must provide service ID"),
        (
            {"Service": {"Verb": "delete", "Node": "s1", "Service": {"ID": "w1"}}},
            "Must provide service name with ID",
        ),
        ({"Check": {"Verb": "delete-cas", "Check": {"Node": "s1"}}}, "Must provide check ID"),
        ({"Service": {"Verb": "set", "Service": {"Address": "0.0.0.0"}}}, "Invalid service address"),
    ],
)
async def test_validation_error_is_reported_for_its_operation(api, operation, why):
    before = api.servers.store.index
    reply = await api.put("/v1/txn", [kv("set"), operation])
    assert reply.status == 409
    assert reply.json["Errors"] == [{"OpIndex": 1, "What": why}]
    assert api.servers.store.index == before


async def test_lock_is_acquired_checked_and_released(api):
    api.servers.apply(CreateSession(SESSION, "s1", node_checks=()))
    locked = await api.put("/v1/txn", [kv("lock", Session=SESSION.upper()), kv("check-session", Session=SESSION)])
    assert [row["KV"]["Session"] for row in locked.json["Results"]] == [SESSION] * 2
    assert (await api.put("/v1/txn", [kv("unlock", Session=SESSION)])).status == 200
    assert (await api.put("/v1/txn", [kv("unlock", Session=SESSION)])).status == 409


async def test_nodes_services_and_checks_are_set_read_and_deleted_in_one(api):
    service = {"ID": "w1", "Service": "web", "Port": 80}
    check = {"Node": "n1", "CheckID": "c1", "Status": "passing", "ServiceID": "w1"}
    setting = [
        {"Node": {"Verb": "set", "Node": {"Node": "n1", "Address": "10.0.0.1", "Meta": {"a": "b"}}}},
        {"Service": {"Verb": "set", "Node": "n1", "Service": service}},
        {"Check": {"Verb": "set", "Check": check}},
    ]
    reply = await api.put("/v1/txn", setting)
    assert [list(row) for row in reply.json["Results"]] == [["Node"], ["Service"], ["Check"]]
    assert reply.json["Results"][1]["Service"]["Tags"] is None
    looking = [{what: one[what] | {"Verb": "get"}} for one in setting for what in one]
    assert (await api.put("/v1/txn", looking)).json["Results"] == reply.json["Results"]
    health = (await api.get("/v1/health/service/web?passing")).json
    assert health[0]["Node"]["Meta"] == {"a": "b"}
    deleting = [{what: one[what] | {"Verb": "delete"}} for one in reversed(setting) for what in one]
    assert (await api.put("/v1/txn", deleting)).json["Results"] == []
    assert (await api.get("/v1/catalog/node/n1")).json is None


@pytest.mark.parametrize("write", [[], [kv("set", "b")], [kv("delete-tree", "")]])
async def test_invalid_operation_does_not_hide_the_errors_of_the_others(api, write):
    api.servers.apply(SetKey("kept", b"1"))
    reply = await api.put("/v1/txn", [kv("lock"), kv("get"), kv("set", ""), *write])
    assert reply.status == 409
    assert [(one["OpIndex"], one["What"]) for one in reply.json["Errors"]] == [
        (0, "missing session"),
        (1, 'key "a" doesn\'t exist'),
        (2, "Must provide key"),
    ]
    assert list(api.servers.store.tables.kv.rows) == ["kept"]


async def test_invalid_operation_rolls_back_conditional_writes_that_would_succeed(api):
    reply = await api.put("/v1/txn", [kv("cas", "b", Index=0), kv("lock")])
    assert reply.json == {"Results": None, "Errors": [{"OpIndex": 1, "What": "missing session"}]}
    assert not api.servers.store.tables.kv.rows


async def test_get_or_empty_shows_a_missing_key_without_a_value(api):
    empty = {"LockIndex": 0, "Key": "b", "Flags": 0, "Value": None, "CreateIndex": 0, "ModifyIndex": 0}
    written = await api.put("/v1/txn", [kv("set", value="1"), kv("get-or-empty"), kv("get-or-empty", "b")])
    read = await api.put("/v1/txn", [kv("get-or-empty"), kv("get-or-empty", "b")])
    assert written.json["Results"][1:] == read.json["Results"]
    assert read.json["Results"][0]["KV"]["Value"] == "MQ=="
    assert read.json["Results"][1]["KV"] == empty
