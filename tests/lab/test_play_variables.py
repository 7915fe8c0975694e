"""The checks see the variables of a play or an import, and its keywords. No host is contacted."""

import base64
import json
import re

import pytest

from tests.support.ansible import IS_HERE, Ansible
from tests.support.processes import REPO

pytestmark = [pytest.mark.lab, pytest.mark.skipif(not IS_HERE, reason="no ansible-playbook: `make lab` installs it")]

INTENTIONS = [{"source": "*", "destination": "db"}, {"source": "batch", "destination": "db", "action": "deny"}]
ROLE = {"name": "rostra.rostra.rostra"}
VALIDATE = {"import_role": {**ROLE, "tasks_from": "validate.yml"}, "vars": {"rostra_writes_content": True}}


@pytest.fixture
def run(tmp_path):
    """Provide the function that runs plays, through an import with the variables `imported`."""
    ansible = Ansible(tmp_path)

    def run(plays, *words, common=None, own=None, imported=None):
        hosts = {
            name: {"ansible_host": f"127.0.0.{number}", "private_ip": f"127.0.1.{number}", **(own or {}).get(name, {})}
            for number, name in enumerate(("s1", "s2", "s3", "web"), 1)
        }
        children = {"rostra_agents": {"hosts": {"web": hosts.pop("web")}}, "rostra_servers": {"hosts": hosts}}
        shared = {"rostra_wheelhouse": "rostra-1.2.3.tar.gz", "ansible_connection": "local", **(common or {})}
        (tmp_path / "hosts.json").write_text(json.dumps({"all": {"vars": shared, "children": children}}))
        (tmp_path / "inner.json").write_text(json.dumps([{"gather_facts": False, **play} for play in plays]))
        (tmp_path / "outer.json").write_text(json.dumps([{"import_playbook": "inner.json", "vars": imported or {}}]))
        return ansible.run("ansible-playbook", "-i", "hosts.json", "outer.json", *words)

    return run


def show(expression):
    return {"debug": {"msg": f"result={{{{ ({expression}) | to_json | b64encode }}}}="}}


def shown(done):
    """Return the last value of a task from `show`."""
    return json.loads(base64.b64decode(done.stdout.rpartition("result=")[2].partition('="')[0]))


def test_content_is_that_of_the_first_server_with_the_imports_variables_even_if_it_is_down(run):
    tasks = [
        VALIDATE,
        {"meta": "end_host", "when": "inventory_hostname == 's1'"},
        {"rostra.rostra.rostra_inventory": {"step": "read_content"}, "register": "read"},
        show("[read.content, rostra_site_model.history_prefixes]"),
    ]
    common = {"rostra_kv": {"app/env": "{{ stage }}", "app/groups": "{{ group_names | join }}"}}

    done = run(
        [{"hosts": "rostra_servers", "tasks": tasks}],
        common=common,
        own={"s1": {"rostra_history_prefixes": ["app/"]}},
        imported={"rostra_intentions": INTENTIONS, "stage": "live"},
    )

    assert done.returncode == 0, done.stdout
    content, prefixes = shown(done)
    assert [(one["source"], one["action"]) for one in content["intentions"]] == [("*", "allow"), ("batch", "deny")]
    assert content["kv"] == {"app/env": "live", "app/groups": "rostra_servers"}
    assert prefixes == ["app/"]
    assert sorted(content["undefined"]) == ["config_entries", "exports", "policies"]


def test_error_in_a_variable_of_an_import_stops_the_first_check(run):
    imported = {"rostra_intentions": [INTENTIONS[0] | {"action": "denny"}]}
    done = run([{"hosts": "all", "tasks": [VALIDATE]}], imported=imported)
    assert done.returncode != 0
    assert "rostra_intentions[0].action must be one of" in done.stdout


@pytest.mark.parametrize(
    ("patterns", "limit", "network"),
    [(["all"], "all", 1), (["all"], "web", 1), (["rostra_servers", "web"], "all", 1), (["web"], "all", 0)],
    ids=["one play", "limited", "servers in an earlier play", "play without the servers"],
)
def test_nodes_join_the_addresses_that_the_play_gives_the_servers(run, patterns, limit, network):
    tasks = [VALIDATE, show("rostra_model.agent_config.settings.retry_join") | {"when": "inventory_hostname == 'web'"}]
    plays = [{"hosts": one, "vars": {"rostra_bind_address": "{{ private_ip }}"}, "tasks": tasks} for one in patterns]

    done = run(plays, f"--limit={limit}")

    assert done.returncode == 0, done.stdout
    assert shown(done) == [f"127.0.{network}.{number}" for number in (1, 2, 3)]


@pytest.mark.parametrize(
    ("strategy", "hosts", "is_refused"), [("free", "all", True), ("host_pinned", "all", True), ("free", "web", False)]
)
def test_strategy_that_cannot_wait_for_the_checks_is_refused_before_any_host_goes_on(run, strategy, hosts, is_refused):
    done = run([{"hosts": hosts, "strategy": strategy, "tasks": [VALIDATE, show("true")]}])
    assert ("strategy: linear" in done.stdout) is is_refused
    assert ("result=" in done.stdout) is not is_refused
    assert bool(done.returncode) is is_refused


@pytest.mark.parametrize(
    ("common", "pattern", "selected"),
    [
        ({"rostra_destroy": "web"}, None, None),
        *(({}, pattern, None) for pattern in ("", ",", ",!web")),
        ({}, "web", {"web"}),
        ({}, "all", {"s1", "s2", "s3", "web"}),
    ],
)
def test_destroy_selects_only_hosts_that_were_named(run, common, pattern, selected):
    yaml = pytest.importorskip("yaml")
    plays = yaml.safe_load((REPO / "deploy/ansible/playbooks/destroy.yml").read_text())
    harmless = [{"hosts": play["hosts"], "tasks": [{"debug": {"msg": "removed"}}]} for play in plays[1:]]
    words = [] if pattern is None else ["-e", json.dumps({"rostra_destroy": pattern})]

    done = run([plays[0], *harmless], *words, common=common)

    assert set(re.findall(r'ok: \[(\w+)\] => \{\s+"msg": "removed"', done.stdout)) == (selected or set())
    assert ("Name the hosts to remove Rostra from" in done.stdout) is not bool(selected)
