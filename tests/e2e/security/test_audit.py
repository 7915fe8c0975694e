"""`rostra audit` on a server with ACLs, and resetting the ACL bootstrap."""

import http.client
import json
import re
import socket
from pathlib import Path

import pytest

from tests.support.browser import ApiWithToken
from tests.support.hosts.init import PORTS, Founded, Host
from tests.support.processes import Api, Processes, eventually

pytestmark = [pytest.mark.slow, pytest.mark.e2e]


@pytest.fixture(scope="module")
def founded(module_processes: Processes) -> Founded:
    server = Host.new(module_processes, "s1")
    done = server.init()
    assert done.status == 0, done.err
    server.start()
    found = Founded(server, next(line.strip() for line in done.out.splitlines() if line.startswith("    ")), "")
    eventually("the server runs again", lambda: found.members() == {"s1": "server"}, 20)
    return found


def test_audit_log_records_the_token_of_each_write_and_export_verifies(founded: Founded, tmp_path: Path) -> None:
    server = founded.server
    token = founded.management
    assert server.rostra("kv", "put", "config/db", "s3cret-value", token=token).status == 0
    own = json.loads(server.rostra("acl", "token", "read", "-self", "-format=json", token=token).out)["AccessorID"]
    done = server.rostra("audit", "tail", "-name=config/", "-format=json", token=token)
    assert done.status == 0, done.err
    entry = json.loads(done.out)
    assert entry["Actor"] == f"{own} at s1"
    assert entry["Kind"] == "kv.set"
    assert entry["On"] == ["key=config/db"]
    everything = server.rostra("audit", "search", "-format=json", token=token).out
    assert "acl.bootstrap" in everything
    for secret in ("s3cret-value", token):
        assert secret not in everything
    export = tmp_path / "audit.jsonl"
    done = server.rostra("audit", "export", str(export), token=token)
    assert done.status == 0, done.err
    assert "CN=s1" in server.rostra("audit", "verify", str(export)).out
    tls = server.directory / "data" / "tls"
    assert "-signer" in server.rostra("audit", "verify", str(export)).err
    done = server.rostra("audit", "verify", f"-signer={tls}/node.pem", str(export))
    assert done.status == 0
    assert done.err == ""
    for other, problem in (("anchors.pem", "signed with another key"), ("node.key", "not a PEM certificate")):
        done = server.rostra("audit", "verify", f"-signer={tls}/{other}", str(export))
        assert done.status == 1
        assert problem in done.err
    export.write_bytes(export.read_bytes().replace(b"config/db", b"config/DB"))
    done = server.rostra("audit", "verify", str(export))
    assert done.status == 1
    assert "it was changed" in done.err
    assert server.rostra("audit", "verify", token=token).status == 0
    refused = server.rostra("audit", "tail")
    assert refused.status == 1
    assert "lacks permission" in refused.err


def test_search_for_a_key_names_the_token_that_deleted_its_tree(founded: Founded) -> None:
    def rostra(*words: str) -> str:
        return founded.server.rostra(*words, token=founded.management).out

    rostra("kv", "delete", "-recurse", "app/prod")
    description = json.loads(rostra("acl", "token", "read", "-self", "-format=json"))["Description"]
    found = rostra("audit", "search", "-name=key=app/prod/db/host", "-since=1h")
    assert "prefix=app/prod" in found
    assert f"at s1 ({description})" in found
    assert rostra("audit", "search", "-until=1h").strip() == "No entries match."


def test_search_names_the_real_writer_of_a_key_after_its_token_is_deleted(founded):
    def rostra(*words, token=founded.management):
        return founded.server.rostra(*words, token=token)

    def search(*flags):
        lines = map(json.loads, rostra("audit", "search", "-format=json", *flags).out.splitlines())
        return [(line["TokenDescription"], line["Kind"], line["Outcome"]) for line in lines]

    create = ("acl", "token", "create", "-policy-name=global-management", "-format=json")
    ann, bob = (json.loads(rostra(*create, f"-description={name}").out) for name in ("Ann's job", "Bob's job"))
    assert rostra("kv", "put", "contested", "1", token=ann["SecretID"]).status == 0
    assert rostra("kv", "put", "-cas", "-modify-index=1", "contested", "2", token=bob["SecretID"]).status
    assert rostra("kv", "delete", "-cas", "-modify-index=1", "contested", token=bob["SecretID"]).status
    assert rostra("acl", "policy", "create", "-name=global-management", token=bob["SecretID"]).status
    assert rostra("acl", "token", "delete", f"-id={ann['AccessorID']}").status == 0

    assert search("-name=key=contested", "-outcome=applied") == search("-actor=Ann's")
    assert search("-actor=Ann's") == [("Ann's job", "kv.set", "applied")]
    assert search("-actor=Bob's") == [
        ("Bob's job", "kv.set", "without effect"),
        ("Bob's job", "kv.delete", "without effect"),
        ("Bob's job", "acl.set-policy", "refused"),
    ]
    assert "outcome must be one of applied, refused" in rostra("audit", "search", "-outcome=ok").err


def test_search_finds_the_objects_that_an_undo_a_session_or_a_deletion_by_id_has_changed(founded):
    api = ApiWithToken(Api(founded.server.address, PORTS.http), founded.management)

    def kinds(name):
        lines = api.get(f"/v1/operator/audit?outcome=applied&name={name}").text.splitlines()[:-1]
        return [json.loads(line)["Kind"] for line in lines]

    api.done("/v1/rostra/history/prefix/u/")
    api.done("/v1/txn", [{"KV": {"Verb": "set", "Key": f"u/{name}"}} for name in ("skipped", "undone")])
    index = api.get("/v1/kv/u/undone").json()[0]["ModifyIndex"]
    api.done("/v1/kv/u/skipped", b"later")
    api.done(f"/v1/rostra/undo/{index}?partial")
    session = api.put("/v1/session/create", {"Behavior": "delete"}).json()["ID"]
    api.done(f"/v1/kv/ephemeral?acquire={session}")
    api.done(f"/v1/session/destroy/{session}")
    policy = api.put("/v1/acl/policy", {"Name": "short-lived"}).json()
    api.request("DELETE", f"/v1/acl/policy/{policy['ID']}")

    assert kinds("key=u/undone") == ["txn.apply", "history.undo"]
    assert kinds("key=u/skipped") == ["txn.apply", "kv.set"]
    assert kinds("key=ephemeral")[-1] == "session.destroy"
    assert kinds("short-lived") == ["acl.set-policy", "acl.delete-policy"]


def test_an_entry_names_the_address_of_a_client_that_is_not_on_loopback(founded: Founded) -> None:
    with socket.socket(type=socket.SOCK_DGRAM) as probe:
        unreachable = probe.connect_ex(("192.0.2.1", 9))  # nothing is sent
        own = probe.getsockname()[0]
    if unreachable or own.startswith("127."):
        pytest.skip("this host has no address but loopback")
    connection = http.client.HTTPConnection(founded.server.address, PORTS.http, timeout=60, source_address=(own, 0))
    for _ in range(3):  # the later ones take the direct path
        connection.request("PUT", "/v1/kv/from/afar", b"1", {"X-Consul-Token": founded.management})
        assert connection.getresponse().read().strip() == b"true"
    connection.close()
    lines = founded.server.rostra("audit", "tail", "-name=from/afar", "-format=json", token=founded.management).out
    assert {json.loads(line)["Source"].partition(" via ")[0] for line in lines.splitlines()} == {own}


def test_a_file_in_the_leaders_data_directory_allows_one_more_bootstrap(founded: Founded) -> None:
    server = founded.server
    (index,) = re.findall(r"reset index: (\d+)", server.rostra("acl", "bootstrap").err)
    (server.directory / "data" / "acl-bootstrap-reset").write_text(f"{index}\n")
    done = server.rostra("acl", "bootstrap", "-format=json")
    assert done.status == 0, done.err
    assert server.rostra("acl", "policy", "list", token=json.loads(done.out)["SecretID"]).status == 0
    assert "no longer allowed" in server.rostra("acl", "bootstrap").err  # though the file is still there
