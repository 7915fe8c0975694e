"""The plays on ten hosts, while an eleventh is unreachable. Each test continues from the previous test's state."""

import json
import re

import pytest

from tests.support.lab.collection import Ansible, installed
from tests.support.lab.site import APPLICATION, REACH, SERVERS, SERVICES, TOKEN
from tests.support.processes import eventually

pytestmark = [pytest.mark.lab, pytest.mark.long, pytest.mark.timeout(1800)]

JOBS = ("job-1", "job-2", "job-3", "job-4")
AGENTS = ("web-1", "api-1", "api-2", *JOBS)
UNREACHABLE = 4  # Ansible's exit status
SKIPPED = "run this play with --limit "


@pytest.fixture(scope="module")
def ansible(lab, wheelhouse):
    installed(lab)
    about = {name: {"ansible_host": lab.add(name).address} for name in (*SERVERS, *AGENTS)}
    about["web-1"]["rostra_services"] = [SERVICES["web-1"]]
    for name in ("api-1", "api-2"):
        about[name]["rostra_services"] = [SERVICES["api-1"]]
        lab.hosts[name].said(*APPLICATION)
    about["down"] = {"ansible_host": "10.77.0.200"}
    common = {
        "rostra_wheelhouse": str(wheelhouse),
        "ansible_user": "root",
        "ansible_python_interpreter": "/usr/bin/python3",
        "rostra_intentions": [{"source": "web", "destination": "api"}],
        "rostra_upgrade_hold": 1,
    }
    groups = {"rostra_servers": SERVERS, "rostra_agents": (*AGENTS, "down")}
    children = {group: {"hosts": {name: about[name] for name in names}} for group, names in groups.items()}
    controller = Ansible(lab, {"all": {"vars": common, "children": children}})
    play_without(controller, "down", "site")
    return controller


def play_without(ansible, skipped, *words):
    """Run a play that must skip exactly these hosts, and return its output and the hosts that it has changed."""
    done = ansible.play(*words)
    output = done.stdout[-9000:] + done.stderr
    counts = ansible.changed(done)
    assert ",".join(sorted(name for name, (_, failed) in counts.items() if failed)) == skipped, output
    assert done.returncode == (UNREACHABLE if skipped else 0), output
    assert (f'{SKIPPED}{skipped}"' in done.stdout) is bool(skipped), output
    return done.stdout, {name for name, (changed, _) in counts.items() if changed}


def agents_of(ansible):
    return ansible.inventory["all"]["children"]["rostra_agents"]["hosts"]


def test_reachable_hosts_have_dns_and_the_mesh_and_a_second_run_changes_nothing(ansible):
    web = ansible.lab.hosts["web-1"]
    lookup = ("dig", "+short", "@127.0.0.1", "-p", "8600", "api.service.consul")
    eventually("DNS has both instances", lambda: len(web.said(*lookup).split()) == 2, 30, 1)
    eventually("a call passes", lambda: web.said(*REACH) == "200\n", 30, 1)
    assert json.loads(ansible.lab.hosts["s1"].said("rostra", "join-token", "list", "-format=json", TOKEN)) == []

    ansible.inventory["all"]["vars"]["rostra_wheelhouse"] = (
        "absent/" + ansible.inventory["all"]["vars"]["rostra_wheelhouse"]
    )
    assert play_without(ansible, "down", "site")[1] == set()


def test_rolling_batches_never_take_both_instances(ansible):
    given = json.dumps({"rostra_restart_all": True, "rostra_batch_percent": 100})
    output, changed = play_without(ansible, "down", "restart", "--limit=rostra_agents", "-e", given)
    batches = [set(re.findall(r"changed: \[([\w-]+)\]", part)) for part in output.split("PLAY [Restart the client")[1:]]
    assert batches == [set(AGENTS) - {"api-2"}, {"api-2"}]
    assert changed == set(AGENTS)


def test_host_that_the_inventory_lacks_is_named_and_is_not_taken_for_destroyed(ansible):
    removed = agents_of(ansible).pop("job-4")
    output, _ = play_without(ansible, "", "site", "--limit=web-1")
    assert "These members are not in the inventory: job-4." in output
    assert "was not applied: run with --limit rostra_servers" in output

    refused = ansible.play("destroy", "-e", "rostra_destroy=job-3,job-4")
    assert refused.returncode != 0
    assert "rostra operator node revoke job-4" in refused.stdout
    assert {changed for changed, _ in ansible.changed(refused).values()} == {0}

    agents_of(ansible)["job-4"] = removed
    assert play_without(ansible, "down", "destroy", "-e", "rostra_destroy=job-3,job-4,down")[1] == {"job-3", "job-4"}
    assert "job-4" not in ansible.lab.hosts["s1"].said("rostra", "members", TOKEN)
    for name in ("job-3", "job-4"):
        del agents_of(ansible)[name]


def test_deny_is_written_while_the_first_server_is_down_too_but_no_upgrade_begins(ansible):
    web = ansible.lab.hosts["web-1"]
    ansible.lab.hosts["s1"].cut_power()
    ansible.inventory["all"]["vars"]["rostra_intentions"][0]["action"] = "deny"

    play_without(ansible, "down,s1", "site")

    eventually("the call is denied", lambda: web.call(*REACH).returncode != 0, 20)
    assert ansible.lab.hosts["s2"].call("rostra", "intention", "check", TOKEN, "web", "api").stdout == "Denied\n"
    assert "it needs the servers s1" in ansible.play("upgrade", "--limit=rostra_servers").stdout
