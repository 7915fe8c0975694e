"""The play `site` on one cluster of three servers: no absent input, stopped server or lax agent deletes or opens."""

import copy
import json

import pytest

from tests.support.lab.collection import Ansible, installed
from tests.support.lab.plays import play
from tests.support.lab.site import APPLICATION, REACH, SERVERS, SERVICES, TOKEN
from tests.support.processes import eventually

pytestmark = [pytest.mark.lab, pytest.mark.long, pytest.mark.timeout(1800)]

CONTENT = {
    "rostra_intentions": [
        {"source": "web", "destination": "api"},
        {"source": "batch", "destination": "api", "action": "deny"},
    ],
    "rostra_config_entries": [
        {"Kind": "service-intentions", "Name": "db", "Sources": [{"Name": "api", "Action": "allow"}]}
    ],
    "rostra_policies": {"settings": 'key_prefix "app/" { policy = "read" }'},
    "rostra_kv": {"app/colour": "blue"},
}
#: A caller that no intention allows.
JOB = {
    "name": "job",
    "port": 8081,
    "connect": {"sidecar_service": {"proxy": {"upstreams": [{"destination_name": "api", "local_bind_port": 9192}]}}},
}
CALL_AS_JOB = (*REACH[:-1], REACH[-1].replace("9191", "9192"))
ASK_FOR_KEY = """
import http.client
connection = http.client.HTTPConnection("127.0.0.1", 8500)
connection.request("GET", "/v1/agent/connect/ca/leaf/api")
response = connection.getresponse()
print(response.status, response.read(40))
"""
ASK_FOR_LEADER = ASK_FOR_KEY.replace("agent/connect/ca/leaf/api", "status/leader")


@pytest.fixture(scope="module")
def cluster(lab, wheelhouse):
    installed(lab)
    servers = {name: {"ansible_host": lab.add(name).address} for name in SERVERS}
    app = {"ansible_host": lab.add("app").address, "rostra_services": [*SERVICES.values(), JOB]}
    login = {"ansible_user": "root", "ansible_python_interpreter": "/usr/bin/python3"}
    common = {**login, "rostra_wheelhouse": str(wheelhouse), **CONTENT}
    children = {"rostra_servers": {"hosts": servers}, "rostra_agents": {"hosts": {"app": app}}}
    controller = Ansible(lab, {"all": {"vars": common, "children": children}})
    lab.hosts["app"].said(*APPLICATION)
    play(controller, "site")
    eventually("a call passes", lambda: lab.hosts["app"].call(*REACH).stdout == "200\n", 30, 1)
    return controller


@pytest.fixture
def ansible(cluster):
    return Ansible(cluster.lab, copy.deepcopy(cluster.inventory))


def rostra(ansible, command, *arguments):
    return ansible.lab.hosts["s2"].call("rostra", *command.split(), TOKEN, *arguments)


def objects(ansible):
    """Return the cluster's intentions, entries, policies and keys."""
    commands = ("intention list", "config list", "acl policy list", "kv export")
    results = [rostra(ansible, command) for command in commands]
    assert [done.stderr for done in results if done.returncode] == []
    return [done.stdout for done in results]


def verdict(ansible, source, destination):
    return rostra(ansible, "intention check", source, destination).stdout.strip()


def test_undefined_variables_stop_the_run_before_any_change(ansible):
    before = objects(ansible)
    common = ansible.inventory["all"]["vars"]
    common["rostra_entries"] = common.pop("rostra_config_entries")
    common["rostra_policies"] = "{{ dict(query('fileglob', 'policies/*.hcl') | map('split', '.')) }}"
    common["rostra_kv"] = None
    del common["rostra_intentions"]
    del ansible.inventory["all"]["children"]["rostra_agents"]["hosts"]["app"]["rostra_services"]

    done = ansible.play("site")

    assert done.returncode != 0
    assert {changed for changed, _failed in ansible.changed(done).values()} == {0}
    for remedy in ("intentions: []", "config_entries: []", "policies: {}", "kv: {}", "services: []"):
        assert f"`rostra_{remedy}`" in done.stdout
    assert objects(ansible) == before


def test_emergency_denies_outlast_the_next_run_which_does_the_rest_and_fails(ansible):
    for pair in (("web", "api"), ("api", "db")):
        assert rostra(ansible, "intention create", "-deny", "-replace", *pair).returncode == 0
    common = ansible.inventory["all"]["vars"]
    common["rostra_intentions"][1]["action"] = "allow"  # the owner ends its own deny
    common["rostra_kv"]["app/colour"] = "green"
    try:
        done = ansible.play("site")

        assert [verdict(ansible, *pair) for pair in (("web", "api"), ("api", "db"))] == ["Denied", "Denied"]
        assert verdict(ansible, "batch", "api") == "Allowed"
        assert rostra(ansible, "kv get", "app/colour").stdout == "green\n"
        assert done.returncode != 0
        (failure,) = [line for line in done.stdout.splitlines() if line.startswith("fatal: ")]
        assert "the deny web => api" in failure
        assert "the deny api => db" in failure
    finally:
        for pair in (("web", "api"), ("api", "db")):
            rostra(ansible, "intention delete", *pair)
        common.update(CONTENT)
        play(ansible, "site", "--limit=s1")
    assert [verdict(ansible, *pair) for pair in (("web", "api"), ("api", "db"))] == ["Allowed", "Allowed"]


@pytest.mark.parametrize("acl", [None, {"enabled": True, "enable_token_persistence": True}], ids=["block", "policy"])
def test_agent_whose_file_lacks_an_acl_setting_follows_the_servers(ansible, acl):
    app = ansible.lab.hosts["app"]
    file = app.directory / "root/etc/rostra.d/rostra.json"
    lax = {name: value for name, value in (json.loads(file.read_text()) | {"acl": acl}).items() if value is not None}
    file.write_text(json.dumps(lax))
    restart = ("systemctl", "restart", "rostra", "rostra-proxies")
    try:
        app.said(*restart)

        eventually("it has a server", lambda: "8300" in app.call("python3", "-c", ASK_FOR_LEADER).stdout, 20, 1)
        assert app.said("python3", "-c", ASK_FOR_KEY).startswith("403 ")
        if acl:  # without the block, the agent does not read its stored token, and its sidecars stay closed
            eventually("an allowed call passes", lambda: app.call(*REACH).stdout == "200\n", 20, 1)
            eventually("the sidecar listens", lambda: "refused" not in app.call(*CALL_AS_JOB).stderr, 10, 1)
        assert app.call(*CALL_AS_JOB).returncode != 0
    finally:
        play(ansible, "site", "--limit=app")
        app.said(*restart)
    eventually("an allowed call passes", lambda: app.call(*REACH).stdout == "200\n", 20, 1)


def test_variables_of_an_import_give_the_same_objects_while_the_first_server_is_down(ansible):
    common = ansible.inventory["all"]["vars"]
    imported = {name: common.pop(name) for name in CONTENT}
    imported["rostra_kv"] = {**imported["rostra_kv"], "app/stage": "{{ stage }}"}
    playbook = ansible.lab.directory / "import.json"
    playbook.write_text(json.dumps([{"import_playbook": "rostra.rostra.site", "vars": {**imported, "stage": "live"}}]))
    before = objects(ansible)
    first = ansible.lab.hosts["s1"]
    first.cut_power()
    try:
        eventually("a server leads", lambda: rostra(ansible, "kv delete", "none").returncode == 0, 60, 1)

        done = ansible.play(str(playbook))

        assert [host for host, (_changed, failed) in ansible.changed(done).items() if failed] == ["s1"], done.stdout
        assert objects(ansible)[:3] == before[:3]
        assert rostra(ansible, "kv get", "app/colour").stdout == "blue\n"
        assert rostra(ansible, "kv get", "app/stage").stdout == "live\n"
    finally:
        first.boot()
    eventually("it is back", lambda: first.call("rostra", "kv", "get", TOKEN, "app/stage").returncode == 0, 60, 1)


def test_explicitly_empty_variables_delete_all_their_objects(ansible):
    emptied = {name: type(value)() for name, value in CONTENT.items()}
    ansible.inventory["all"]["vars"].update(emptied)
    try:
        output = play(ansible, "site", "--limit=s1").stdout

        assert "1 of rostra_config_entries, 2 of rostra_intentions" in output
        assert not any(word in "".join(objects(ansible)) for word in ("batch", "intentions/db", "settings", "app/"))
    finally:
        ansible.inventory["all"]["vars"].update(CONTENT)
        play(ansible, "site", "--limit=s1")


def test_undefined_retention_and_the_removal_of_a_server_delete_no_backup(ansible):
    """This test is last, because the server does not return."""
    server = ansible.lab.hosts["s1"]
    playbook = ansible.lab.directory / "timer.json"
    role = {"role": "rostra.rostra.rostra_backup", "vars": {"rostra_backup_retain": 40}}
    playbook.write_text(json.dumps([{"hosts": "s1", "gather_facts": False, "roles": [role]}]))
    play(ansible, str(playbook))
    earlier = [
        f"/var/backups/rostra/rostra-2020{month:02}{day:02}T000000Z.snap" for month in (1, 2) for day in range(1, 18)
    ]
    server.said("touch", *earlier)

    play(ansible, "backup")
    output = play(ansible, "destroy", "-e", "rostra_destroy=s1").stdout

    assert "The backups in /var/backups/rostra on s1 were kept" in output
    kept = server.said("find", "/var/backups/rostra", "-name", "*.snap", "-user", "root").split()
    assert set(kept) > set(earlier)
    assert server.call("test", "-e", "/var/lib/rostra").returncode == 1
