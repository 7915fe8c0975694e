"""Keys that only a transaction can write are exported, imported and deleted like any other."""

import json

import pytest

from rostra.cli.main import main

pytestmark = [pytest.mark.slow, pytest.mark.e2e]

KEYS = ["app/a\tb", "app/a\nb", "app/\xa0", "app//b", "app/../b", "app/.", "app/" + "é" * 12_000, "/lead", ".."]
NEIGHBOURS = ["app/b", "app/z", "b", "lead"]


@pytest.fixture(scope="module")
def agent(module_processes):
    return module_processes.dev()


@pytest.fixture
def kv(agent, capsys):
    """Run `rostra kv …` in this process, with all keys stored. Return its exit status and output."""
    sets = [{"KV": {"Verb": "set", "Key": key, "Value": "eA==", "Flags": 7}} for key in KEYS + NEIGHBOURS]
    agent.api.done("/v1/txn", sets)

    def run(verb, *words):
        status = main(["kv", verb, f"-http-addr={agent.api.address}", *words])
        return status, "".join(capsys.readouterr())

    return run


def stored(agent):
    return set(agent.api.get("/v1/kv/?keys").json())


def test_export_and_import_keep_every_key(agent, kv):
    _, exported = kv("export")
    assert {entry["key"] for entry in json.loads(exported)} == {*KEYS, *NEIGHBOURS}
    assert kv("delete", "-recurse", "-force", "/")[0] == 0
    assert stored(agent) == set()
    assert kv("import", exported)[0] == 0
    assert kv("export") == (0, exported)


def test_get_and_delete_reach_exactly_the_named_key(agent, kv):
    for key in KEYS:
        assert kv("get", key) == (0, "x\n")
        assert "CAS failed" in kv("delete", "-cas", "-modify-index=1", key)[1]
        assert kv("delete", key)[0] == 0
    assert stored(agent) == set(NEIGHBOURS)
    assert "No key exists" in kv("get", "app//b")[1]
    assert kv("get", "/lead") == (0, "x\n")  # now it means "lead"


def test_prefix_that_a_path_cannot_carry_is_exported_and_deleted(agent, kv):
    assert [entry["key"] for entry in json.loads(kv("export", "app//")[1])] == ["app//b"]
    assert kv("delete", "-recurse", "app/a\t")[0] == 0
    assert stored(agent) == {*KEYS, *NEIGHBOURS} - {"app/a\tb"}


def test_keys_are_listed_under_a_prefix_that_a_path_cannot_carry(agent, kv):
    agent.api.done("/v1/txn", [{"KV": {"Verb": "set", "Key": key}} for key in ("odd//a", "odd//b/1", "odd//b/2")])
    assert kv("get", "-keys", "odd//") == (0, "odd//a\nodd//b/\n")
    assert kv("get", "-keys", "-separator=", "odd//b") == (0, "odd//b/1\nodd//b/2\n")
    assert kv("delete", "-recurse", "odd")[0] == 0


def test_put_says_why_it_refuses_a_key_that_a_path_cannot_carry(kv):
    for key in ("app//b", "app/../b", "app/a\tb"):
        status, output = kv("put", key, "y")
        assert status == 1, output
        assert "rostra kv import" in output, output
        assert kv("get", key) == (0, "x\n")
