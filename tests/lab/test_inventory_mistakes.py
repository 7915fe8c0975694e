"""Ordinary mistakes in the inventory of a running cluster change no host. Each test restores the inventory."""

import copy
import json
import subprocess

import pytest

from tests.support.lab.collection import ANSIBLE, Ansible, installed
from tests.support.lab.plays import play
from tests.support.lab.site import APPLICATION, REACH, SERVICES, TOKEN
from tests.support.processes import eventually

pytestmark = [pytest.mark.lab, pytest.mark.long, pytest.mark.timeout(1800)]

DROP_INS = "/run/systemd/system/rostra.service.d"


@pytest.fixture(scope="module")
def cluster(lab, wheelhouse):
    installed(lab)
    about = {name: _reach(lab.add(name)) for name in ("s1", "api-1")}
    about["api-1"]["rostra_services"] = [{"Name": "extra", "Port": 7000}, SERVICES["api-1"]]
    common = {
        "rostra_wheelhouse": str(wheelhouse),
        "rostra_firewall": True,
        "rostra_intentions": [{"source": ["web", "job"], "destination": "api"}],
        "rostra_kv": {"/app/colour": "blue"},
        "rostra_history_prefixes": "app/",
        # The controller, which also gets these, cannot become another user.
        "ansible_become": True,
        "ansible_become_user": "nobody",
        "ansible_become_exe": "/bin/false",
    }
    groups = {"rostra_servers": "s1", "rostra_agents": "api-1"}
    children = {group: {"hosts": {name: about[name]}} for group, name in groups.items()}
    controller = Ansible(lab, {"all": {"vars": common, "children": children}})
    lab.hosts["api-1"].said(*APPLICATION)
    play(controller, "site")
    return controller


@pytest.fixture
def ansible(cluster):
    return Ansible(cluster.lab, copy.deepcopy(cluster.inventory))


def _reach(host):
    login = {"ansible_user": "root", "ansible_become_user": "root", "ansible_python_interpreter": "/usr/bin/python3"}
    return {"ansible_host": host.address, **login}


def hosts_of(ansible, group):
    return ansible.inventory["all"]["children"][group]["hosts"]


def refusal(ansible, *words):
    """Run `site`, which must fail without a change, and return its output."""
    done = ansible.play("site", *words)
    assert done.returncode != 0, done.stdout
    assert {changed for changed, _ in ansible.changed(done).values()} == {0}, done.stdout
    return done.stdout


def test_recovery_key_is_in_the_working_directory_and_scalars_are_lists_of_one(ansible):
    server = ansible.lab.hosts["s1"]
    assert len(list(ansible.lab.directory.glob("rostra-recovery-*.key"))) == 1
    history = json.loads(server.said("rostra", "history", "status", "-format=json", TOKEN))
    assert [one["Prefix"] for one in history["Prefixes"]] == ["app/"]
    assert server.said("rostra", "kv", "get", TOKEN, "app/colour") == "blue\n"
    assert server.said("rostra", "intention", "check", TOKEN, "job", "api") == "Allowed\n"
    eventually("it is registered", lambda: "extra" in server.said("rostra", "catalog", "services", TOKEN), 30)


def test_renamed_hosts_are_refused_and_still_start_after_a_reboot(ansible):
    hosts_of(ansible, "rostra_servers")["s01"] = hosts_of(ansible, "rostra_servers").pop("s1")
    hosts_of(ansible, "rostra_agents")["api-01"] = hosts_of(ansible, "rostra_agents").pop("api-1")

    output = refusal(ansible)

    assert "set `rostra_node_name: s1`" in output
    assert "set `rostra_node_name: api-1`" in output
    server = ansible.lab.hosts["s1"]
    server.reboot()
    eventually("it accepts writes", lambda: server.call("rostra", "kv", "put", TOKEN, "a", "b").returncode == 0, 60, 1)
    hosts_of(ansible, "rostra_servers")["s01"]["rostra_node_name"] = "s1"
    hosts_of(ansible, "rostra_agents")["api-01"]["rostra_node_name"] = "api-1"
    assert set(ansible.changed(play(ansible, "site")).values()) == {(0, 0)}


def test_listeners_that_the_node_could_not_open_yet_get_a_warning(ansible):
    api = hosts_of(ansible, "rostra_agents")["api-1"]
    api["rostra_http_port"] = 9090  # the application's
    api["rostra_config"] = {"addresses": {"dns": "10.77.0.250"}}

    warnings = " ".join(play(ansible, "site", "--limit=api-1").stderr.split())

    assert "127.0.0.1:9090 (ports.http), because another program uses that port" in warnings
    assert "10.77.0.250:8600 (ports.dns), because the host does not have that address" in warnings
    assert "api-1 needs a restart to apply" in warnings
    del api["rostra_http_port"]
    api["rostra_config"] = {}
    assert "would not start" not in play(ansible, "site", "--limit=api-1").stderr


def test_play_repairs_an_agent_that_keeps_failing_to_start(ansible):
    api = ansible.lab.hosts["api-1"]
    delay = "[Service]\nRestartSec=15"
    api.said("sh", "-c", f"mkdir -p {DROP_INS}; echo '{delay}' > {DROP_INS}/delay.conf; systemctl daemon-reload")
    api.said("sed", "-i", 's/"http": 8500/"http": 9090/', "/etc/rostra.d/rostra.json")
    api.said("systemctl", "stop", "rostra")
    try:
        assert api.call("systemctl", "start", "rostra").returncode != 0

        play(ansible, "site", "--limit=api-1")
    finally:
        api.said("sh", "-c", f"rm -r {DROP_INS}; systemctl daemon-reload")

    assert api.said("systemctl", "is-active", "rostra") == "active\n"


def test_under_ansible_runner_the_recovery_key_stays_out_of_a_temporary_project(ansible):
    job = ansible.lab.directory / "job"
    (job / "project").mkdir(parents=True)
    (job / "project/site.yml").write_text("- import_playbook: rostra.rostra.site\n")
    server = ansible.lab.hosts["s1"]

    done = ansible.run_job(job, "site.yml", "-e rostra_replace_recovery_key=true")

    assert done.returncode == 0, done.stdout + done.stderr
    assert "The recovery key is only in /etc/rostra/new-recovery.key on s1" in done.stdout
    assert not list(job.rglob("*.key"))
    assert "The recovery key is in " in play(ansible, "site", "--limit=s1").stdout
    assert server.call("test", "-e", "/etc/rostra/new-recovery.key").returncode == 1


def test_misspelt_variables_delete_nothing(ansible):
    common = ansible.inventory["all"]["vars"]
    api = hosts_of(ansible, "rostra_agents")["api-1"]
    common["rostra_intention"] = common.pop("rostra_intentions")
    common["rostra_kvs"] = common.pop("rostra_kv")
    common["rostra_nftables"] = common.pop("rostra_firewall")
    common["rostra_policy"] = {"none-exists-yet": ""}
    api["rostra_service"] = api.pop("rostra_services")

    output = refusal(ansible)

    assert "s1: rostra_intentions is undefined" in output
    assert "rostra_kv is undefined" in output
    assert "api-1: rostra_services is undefined" in output
    assert "s1, api-1: rostra_firewall is undefined" in output
    assert "rostra_policies is undefined" not in output


def test_emptied_variables_delete_their_objects_and_the_summary_names_what_is_left(ansible):
    common = ansible.inventory["all"]["vars"]
    common["rostra_kv"] = {}
    common["rostra_version"] = "9.9.9"
    hosts_of(ansible, "rostra_agents")["api-1"]["rostra_services"].pop(0)

    output = play(ansible, "site", "--check").stdout

    assert "no longer lists: 1 of rostra_kv, 1 of rostra_services" in output
    assert "2 hosts still run " in output


def test_no_value_from_vault_is_printed(ansible):
    directory = ansible.lab.directory
    (directory / "password").write_text("password")
    (directory / "vault.json").write_text(json.dumps({"db": "tiger-lily"}))
    unlock = f"--vault-password-file={directory}/password"
    subprocess.run([ANSIBLE / "ansible-vault", "encrypt", unlock, directory / "vault.json"], check=True)
    ansible.inventory["all"]["vars"]["rostra_kv"].update({"app/dsn": "pwd={{ db }}", "app/size": "large"})
    check = {"name": "db", "http": "http://127.0.0.1:1/", "interval": "9s", "header": {"X-Db": ["{{ db | upper }}"]}}
    hosts_of(ansible, "rostra_agents")["api-1"]["rostra_checks"] = check

    done = play(ansible, "site", "--check", "--diff", "-vvv", unlock, f"--extra-vars=@{directory}/vault.json")

    assert "tiger-lily" not in (done.stdout + done.stderr).lower()
    assert "+ checks[0].header.X-Db = (hidden)" in done.stdout
    assert '+ app/size = "large"' in done.stdout


def test_limited_run_refuses_a_host_that_cannot_join_and_names_outdated_firewalls(ansible):
    web = ansible.lab.add("web-1")
    hosts_of(ansible, "rostra_agents")["web-1"] = {**_reach(web), "rostra_services": [SERVICES["web-1"]]}

    assert "web-1: the firewall rules of s1 lack this host's address" in refusal(ansible, "--limit=web-1")
    output = play(ansible, "site", "--limit=rostra_servers,web-1").stdout
    assert "their firewall rules may refuse web-1. Run this play with --limit api-1" in output
    play(ansible, "site", "--limit=api-1")

    eventually("a call passes", lambda: web.call(*REACH).stdout == "200\n", 30, 1)
