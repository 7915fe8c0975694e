"""The modules and plugins of our collection, run by Ansible against a real agent with ACLs."""

import json
import stat
from pathlib import Path
from typing import Any

import pytest

from tests.support.ansible import IS_HERE, Ansible, Task
from tests.support.processes import ROSTRA, Agent, Processes, eventually

pytestmark = [
    pytest.mark.lab,
    pytest.mark.skipif(not IS_HERE, reason="no ansible-playbook: `make lab` installs it"),
]

MANAGEMENT = "11111111-2222-3333-4444-555555555555"
CLOSED = f"""-hcl=acl {{ enabled = true default_policy = "deny"
 tokens {{ initial_management = "{MANAGEMENT}" agent = "{MANAGEMENT}" }} }}"""


@pytest.fixture(scope="module")
def closed(module_processes: Processes) -> Agent:
    agent = module_processes.agent("closed", "-dev", CLOSED, host="127.0.0.1")  # where the role asks
    eventually("it leads", agent.answers, 15)
    eventually("its token and node are there", lambda: agent.api.get(f"/v1/catalog/nodes?token={MANAGEMENT}").json())
    return agent


@pytest.fixture(scope="module")
def ansible(tmp_path_factory: pytest.TempPathFactory) -> Ansible:
    return Ansible(tmp_path_factory.mktemp("ansible"))


def task(agent: Agent, module: str, options: dict[str, Any], **keywords: Any) -> Task:
    reach = {"address": f"http://{agent.api.address}", "token": MANAGEMENT}
    return {f"rostra.rostra.rostra_{module}": {**reach, **options}, **keywords}


WEB = {
    "name": "web",
    "port": 80,
    "connect": {"sidecar_service": {}},
    "checks": [{"tcp": "127.0.0.1:1", "interval": "9s"}],
}
MODULES: dict[str, tuple[dict[str, Any], dict[str, Any], dict[str, Any], str]] = {
    # (what there shall be, its name, what is refused, what the refusal says)
    "kv": ({"key": "a/ b", "value": {"x": 1}}, {"key": "a/ b"}, {"key": "a"}, "a key needs a value"),
    "acl_policy": (
        {"name": "p", "rules": 'key "a" { policy = "read" }'},
        {"name": "p"},
        {"name": "q", "rules": "key {"},
        "parse ACL rules",
    ),
    "acl_role": (
        {"name": "r", "service_identities": ["a"]},
        {"name": "r"},
        {"name": "r", "policies": ["no"]},
        "create it first",
    ),
    "acl_token": ({"description": "t"}, {"description": "t"}, {"description": "t", "roles": ["no"]}, "create it first"),
    "intention": (
        {"source": "a", "destination": "b"},
        {"source": "a", "destination": "b"},
        {"source": "a", "destination": "b*"},
        "wildcard",
    ),
    "service": (WEB, {"name": "web"}, {"name": "web", "checks": [{"tcp": "a:1"}]}, "Interval must be > 0"),
}


@pytest.mark.parametrize("module", MODULES)
@pytest.mark.long
def test_module_creates_supports_check_mode_is_idempotent_and_removes(
    ansible: Ansible, closed: Agent, module: str
) -> None:
    wanted, name, refused, why = MODULES[module]
    make = task(closed, module, wanted, diff=True)
    remove = task(closed, module, {**name, "state": "absent"}, diff=True)
    said, made, again, would_go, gone, still_gone, bad, unknown = ansible.play(
        {**make, "check_mode": True},
        make,
        make,
        {**remove, "check_mode": True},
        remove,
        remove,
        task(closed, module, refused),
        task(closed, module, {**wanted, "token": "unknown"}),
    )
    assert said["changed"] is True, (said, made, again)
    assert made["changed"] is True, (said, made, again)
    assert again["changed"] is False, (said, made, again)
    assert said["diff"] == made["diff"]
    assert made["diff"]["before"] != made["diff"]["after"]
    assert would_go["changed"] is True, (would_go, gone)
    assert gone["changed"] is True, (would_go, gone)
    assert still_gone["changed"] is False, (would_go, gone)
    assert would_go["diff"] == gone["diff"]
    for failed, reason in ((bad, why), (unknown, "the cluster does not know this token")):
        assert failed["failed"]
        assert reason in failed["msg"]
        assert "\n" not in failed["msg"]
    assert closed.api.address in unknown["msg"]


@pytest.mark.long
def test_pruning_removes_only_the_owners_unlisted_objects(ansible: Ansible, closed: Agent) -> None:
    def role(**variables: Any) -> dict[str, Any]:
        include = {"name": "rostra.rostra.rostra", "tasks_from": "content.yml"}
        given = {"rostra_api": closed.api.address, "rostra_operator_host": "localhost", **variables}
        failed = ansible.play(
            {"ansible.builtin.copy": {"content": MANAGEMENT, "dest": str(file), "mode": "0600"}},
            {"ansible.builtin.include_role": include, "vars": {**given, "rostra_token_file": str(file)}},
        )
        assert not any(answer.get("failed") for answer in failed), failed
        asked = [task(closed, "kv", {"values": {}, "owner": "none"})]
        return ansible.play(*asked)[0]

    file = ansible.directory / "management-token"
    ansible.play(
        task(closed, "kv", {"key": "theirs", "value": "1"}),
        task(closed, "acl_policy", {"name": "theirs"}),
        task(closed, "intention", {"source": "x", "destination": "theirs"}),
    )
    pairs = [{"source": "x", "destination": to} for to in ("a", "b")]
    role(rostra_kv={"a": "1", "b": [2]}, rostra_policies={"a": "", "b": {"key": {}}}, rostra_intentions=pairs)
    assert _content(closed) == {
        "keys": ["a", "b", "rostra.rostra.site", "theirs"],
        "policies": ["a", "b", "theirs"],
        "intentions": ["a", "b", "theirs"],
    }
    role(rostra_kv={"b": [2]}, rostra_policies={"b": ""}, rostra_intentions=pairs[1:])
    assert _content(closed) == {
        "keys": ["b", "rostra.rostra.site", "theirs"],
        "policies": ["b", "theirs"],
        "intentions": ["b", "theirs"],
    }
    moved = {"Kind": "service-intentions", "Name": "b", "Sources": [{"Name": "x", "Action": "deny"}]}
    role(rostra_kv={"b": [2]}, rostra_policies={}, rostra_config_entries=[moved])
    assert _content(closed)["intentions"] == ["b", "theirs"]
    closed.api.put(f"/v1/kv/rostra.rostra.site?token={MANAGEMENT}", b'["b", "theirs"]')  # by one who may write that key
    role(rostra_kv={}, rostra_config_entries=[], rostra_intentions=[])
    assert _content(closed) == {name: ["theirs"] for name in ("keys", "policies", "intentions")}


@pytest.mark.long
def test_pruning_deletes_the_owners_deny_and_keeps_that_of_another_writer(ansible: Ansible, closed: Agent) -> None:
    listed = [{"source": "x", "destination": "own", "action": "deny"}, {"source": "x", "destination": "changed"}]
    ansible.play(task(closed, "intention", {"owner": "pruner", "intentions": listed}))
    entry = {"Kind": "service-intentions", "Name": "changed", "Sources": [{"Name": "x", "Action": "deny"}]}
    closed.api.done(f"/v1/config?token={MANAGEMENT}", entry)

    (pruned,) = ansible.play(task(closed, "intention", {"owner": "pruner", "intentions": []}))

    assert pruned["names"] == ["x => own"]
    (deleted,) = ansible.play(task(closed, "intention", {"source": "x", "destination": "changed", "state": "absent"}))
    assert deleted["diff"]["before"]["x => changed"]["Action"] == "deny"


@pytest.mark.long
def test_tasks_end_their_own_denies_and_fail_at_those_of_other_writers(ansible: Ansible, closed: Agent) -> None:
    def pair(destination: str, **options: str) -> Task:
        return task(closed, "intention", {"source": "x", "destination": destination, **options})

    def entry(name: str, action: str) -> dict[str, Any]:
        return {"Kind": "service-intentions", "Name": name, "Sources": [{"Name": "x", "Action": action}]}

    closed.api.done(f"/v1/config?token={MANAGEMENT}", entry("urgent", "deny"))
    entries = {"owner": "files", "entries": [entry("urgent", "allow"), entry("other", "allow")]}

    _, flipped, of_task, of_entries, *deleted = ansible.play(
        pair("flipped", action="deny"),
        pair("flipped"),
        pair("urgent"),
        task(closed, "config_entry", entries),
        *(pair(name, state="absent") for name in ("flipped", "urgent", "other")),
    )

    assert (flipped["changed"], flipped["failed"]) == (True, False)
    for failure in (of_task, of_entries):
        assert failure["failed"]
        assert "the deny x => urgent" in failure["msg"]
    assert [next(iter(one["diff"]["before"].values()))["Action"] for one in deleted] == ["allow", "deny", "allow"]


@pytest.mark.long
def test_empty_selector_is_refused(ansible: Ansible, closed: Agent) -> None:
    results = ansible.play(
        task(closed, "acl_token", {"description": "", "state": "absent"}),
        task(closed, "intention", {"source": "", "destination": "db", "action": "deny"}),
        task(closed, "intention", {"intentions": None, "prune_peers": True}),
        task(closed, "config_entry", {"entries": None, "owner": "files"}),
        task(closed, "config_entry", {"entries": [], "owner": ""}),
        task(closed, "kv", {"values": None, "owner": "files"}),
        task(closed, "acl_policy", {"policies": None, "owner": "files"}),
    )
    assert [one["failed"] for one in results] == [True] * len(results), results


def test_entries_are_written_in_any_order_and_removed_with_their_owner(ansible: Ansible, closed: Agent) -> None:
    def entries(owner: str, *wanted: dict[str, Any], **keywords: Any) -> Task:
        return task(closed, "config_entry", {"owner": owner, "entries": wanted}, diff=True, **keywords)

    router = {"Kind": "service-router", "Name": "api"}
    defaults = {"kind": "service-defaults", "name": "api", "protocol": "http"}
    said, made, again, taken, mistyped, others, gone = ansible.play(
        entries("shop", router, defaults, check_mode=True),
        *[entries("shop", router, defaults)] * 2,
        entries("other", defaults),
        entries("shop", defaults, router | {"Route": [{"Match": {"HTTP": {"PathPrefix": "/"}}}]}),
        entries("other"),
        entries("shop"),
    )
    assert [one["changed"] for one in (said, made, again, others, gone)] == [True, True, False, False, True], said
    assert said["diff"] == made["diff"]
    assert '+  "Protocol": "http",' in made["diff"]["prepared"]
    assert 'belongs to "shop"' in taken["msg"]
    assert "entries[1]" in mistyped["msg"], mistyped
    assert "Routes" in mistyped["msg"], mistyped
    assert closed.api.get(f"/v1/config/service-defaults?token={MANAGEMENT}").json() == []


def _content(agent: Agent) -> dict[str, list[str]]:
    def get(path: str) -> Any:
        return agent.api.get(f"/v1/{path}{'&' if '?' in path else '?'}token={MANAGEMENT}").json()

    return {
        "keys": get("kv/?keys"),
        "policies": sorted(one["Name"] for one in get("acl/policies") if "global-" not in one["Name"]),
        "intentions": sorted(one["DestinationName"] for one in get("connect/intentions")),
    }


def test_the_secret_of_a_token_stays_in_its_file_on_the_host(ansible: Ansible, closed: Agent) -> None:
    file = ansible.directory / "deploy" / "token"
    wanted = {"description": "deploys", "secret_file": str(file)}
    read = {
        "rostra.rostra.rostra_kv": {"address": closed.api.address, "token_file": str(file), "key": "a", "value": "b"}
    }
    made, again, asked, used = ansible.play(
        task(closed, "acl_token", wanted),
        task(closed, "acl_token", wanted),
        task(closed, "acl_token", {"description": "shown", "show_secret": True}),
        read,
    )
    secret = file.read_text().strip()
    assert stat.S_IMODE(file.stat().st_mode) == 0o600
    assert made["changed"] is True
    assert again["changed"] is False
    assert secret not in json.dumps([made, again, used])
    assert len(asked["secret"]) == 36
    assert "Permission denied" in used["msg"]  # it is known, and may do nothing
    file.write_text("another")
    (lost,) = ansible.play(task(closed, "acl_token", wanted))
    assert "does not hold its secret" in lost["msg"]


@pytest.mark.long
def test_snapshot_is_saved_only_after_a_change_and_restore_is_previewed(ansible: Ansible, closed: Agent) -> None:
    file = ansible.directory / "state.snap"
    options = {"path": str(file), "program": ROSTRA[0]}
    save = task(closed, "snapshot", options)
    restore = task(closed, "snapshot", {**options, "state": "restored"}, diff=True)
    write = task(closed, "kv", {"key": "later", "value": "1"})
    would, saved, same, _, shown, restored, equal = ansible.play(
        {**save, "check_mode": True}, save, save, write, {**restore, "check_mode": True}, restore, restore
    )
    assert [one["changed"] for one in (would, saved, same)] == [True, True, False], (saved, same)
    assert stat.S_IMODE(file.stat().st_mode) == 0o600
    assert [one["changed"] for one in (shown, restored, equal)] == [True, True, False], (shown, restored, equal)
    assert "- later" in shown["diff"]["after"]
    file.write_bytes(file.read_bytes()[:-9])
    (damaged,) = ansible.play(restore)
    assert "nothing was restored" in damaged["msg"]


def test_lookup_reads_keys_and_names_a_missing_one(ansible: Ansible, closed: Agent) -> None:
    def look(key: str, more: str = "") -> Task:
        words = f"'{key}', address='{closed.api.address}', token='{MANAGEMENT}'{more}"
        return {"ansible.builtin.debug": {"msg": f"{{{{ lookup('rostra.rostra.rostra_kv', {words}) }}}}"}}

    _, one, tree, lacking, instead = ansible.play(
        task(closed, "kv", {"values": {"look/a": "blue", "look/b": "2"}}),
        look("look/a"),
        look("look/", ", recurse=true"),
        look("look/c"),
        look("look/c", ", default='red'"),
    )
    assert one["msg"] == "blue"
    assert tree["msg"] == {"look/a": "blue", "look/b": "2"}
    assert instead["msg"] == "red"
    assert "key look/c does not exist" in lacking["msg"]


def test_plugins_prefer_options_to_variables_and_file_variables_to_values(
    ansible: Ansible, closed: Agent, tmp_path: Path
) -> None:
    token = tmp_path / "token"
    source = tmp_path / "nodes.rostra.yml"
    token.write_bytes(f"{MANAGEMENT}\r\n".encode("utf-16"))
    addresses = {"ROSTRA_HTTP_ADDR": closed.api.address, "CONSUL_HTTP_ADDR": f"unix://{tmp_path}/none"}
    for options, variables in (
        (f"token_file: {token}", {"ROSTRA_HTTP_TOKEN": "wrong"}),
        ("", {"CONSUL_HTTP_TOKEN_FILE": str(token), "CONSUL_HTTP_TOKEN": "wrong"}),
        ("", {"ROSTRA_HTTP_TOKEN": f"{MANAGEMENT}\n", "CONSUL_HTTP_TOKEN_FILE": "/missing"}),
        ("", {"CONSUL_HTTP_TOKEN": MANAGEMENT, "CONSUL_HTTP_TOKEN_FILE": "/missing"}),
    ):
        source.write_text(f"plugin: rostra.rostra.rostra\n{options}\n")
        done = ansible.run("ansible-inventory", "-i", source, "--list", **addresses, **variables)
        assert "closed" in json.loads(done.stdout)["_meta"]["hostvars"], (variables, done.stderr)


def test_the_catalog_is_an_inventory_with_groups_of_services_datacenters_and_meta(
    ansible: Ansible, module_processes: Processes, tmp_path: Path
) -> None:
    agent = module_processes.dev("host-1", '-hcl=node_meta { rack = "r1" }')
    agent.api.done("/v1/agent/service/register", {"Name": "my-web", "Port": 80, "Tags": ["v1"]})
    source = tmp_path / "nodes.rostra.yml"
    source.write_text(
        "plugin: rostra.rostra.rostra\n"
        "groups: {first: \"'v1' in (rostra_node.services | map(attribute='tags') | flatten)\"}\n"
        "compose: {ansible_port: '2222'}\n"
        "keyed_groups: [{key: rostra_node.meta.rack, prefix: in}]\n"
    )
    done = ansible.run("ansible-inventory", "-i", source, "--list", "--export", CONSUL_HTTP_ADDR=agent.api.address)
    found = json.loads(done.stdout)
    for group in ("service_my_web", "datacenter_dc1", "meta_rack_r1", "first", "in_r1"):
        assert found[group]["hosts"] == ["host-1"], (group, done.stdout)
    about = found["_meta"]["hostvars"]["host-1"]
    assert int(about["ansible_port"]) == 2222  # text before ansible-core 2.19
    assert agent.host in json.dumps(about["ansible_host"])


@pytest.mark.long
def test_snapshot_with_an_earlier_policy_is_restored_only_with_force(ansible: Ansible, closed: Agent) -> None:
    options = {"path": str(ansible.directory / "earlier.snap"), "program": ROSTRA[0]}
    *_, refused, forced = ansible.play(
        task(closed, "acl_policy", {"name": "narrowed", "rules": 'operator = "write"'}),
        task(closed, "snapshot", options),
        task(closed, "acl_policy", {"name": "narrowed", "rules": 'operator = "read"'}),
        task(closed, "snapshot", {**options, "state": "restored"}),
        task(closed, "snapshot", {**options, "state": "restored", "force": True}),
    )
    assert "policy narrowed (earlier version)" in refused["msg"]
    assert "force: true" in refused["msg"]
    assert forced["changed"] is True
