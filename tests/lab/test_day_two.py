"""Changes after the installation: previews, history, diagnosis on a client, and settings that need a restart."""

import pytest

from tests.lab.page import follow
from tests.support.lab.collection import Ansible, installed
from tests.support.lab.plays import play
from tests.support.lab.site import APPLICATION, TOKEN
from tests.support.processes import eventually

pytestmark = [pytest.mark.lab, pytest.mark.timeout(1800)]


@pytest.fixture(scope="module")
def ansible(lab, wheelhouse):
    installed(lab)
    for name in ("s1", "c1"):
        lab.add(name)
    about = {name: {"ansible_host": host.address, "ansible_user": "root"} for name, host in lab.hosts.items()}
    proxy = {"upstreams": [{"destination_name": "auth", "local_bind_port": 9191}]}
    about["c1"]["rostra_services"] = [
        {"name": "web", "port": 9090, "connect": {"sidecar_service": {"proxy": proxy}}},
    ]
    about["s1"]["rostra_services"] = [{"name": "auth", "port": 9090, "connect": {"sidecar_service": {}}}]
    common = {
        "rostra_wheelhouse": str(wheelhouse),
        "ansible_python_interpreter": "/usr/bin/python3",
        "rostra_intentions": [{"source": "web", "destination": "auth"}],
        "rostra_history_prefixes": ["app/"],
        "rostra_upgrade_hold": 1,
    }
    children = {"rostra_servers": {"hosts": {"s1": about["s1"]}}, "rostra_agents": {"hosts": {"c1": about["c1"]}}}
    controller = Ansible(lab, {"all": {"vars": common, "children": children}})
    for host in lab.hosts.values():
        host.said(*APPLICATION)
    play(controller, "site")
    return controller


def test_variable_enables_history(ansible):
    assert "app/" in ansible.lab.hosts["s1"].said("rostra", "history", "status", TOKEN)


def test_root_checks_the_mesh_without_a_token(ansible):
    client = ansible.lab.hosts["c1"]

    def passes():
        done = client.call("rostra", "mesh", "check", "web")
        assert done.returncode == 0, done.stdout + done.stderr
        return True

    eventually("the check passes", passes, 60, 1)
    assert "web-sidecar-proxy" in client.said("rostra", "proxy", "status")
    assert "SKIP" in client.call("runuser", "-u", "nobody", "--", "rostra", "mesh", "check", "web").stdout


@pytest.mark.long
def test_pending_setting_is_shown_and_applied_and_a_failed_restart_is_repaired(ansible):
    client = ansible.lab.hosts["c1"]
    variables = ansible.inventory["all"]["vars"]
    variables["rostra_dns_port"] = 8653
    variables["rostra_kv"] = {"app/color": "blue", "app/password": "hunter2"}
    of_server = ansible.inventory["all"]["children"]["rostra_servers"]["hosts"]["s1"]
    of_server["rostra_http_port"] = 9090  # the application has this port
    done = play(ansible, "site", "--diff")
    output = done.stdout + done.stderr
    assert output.count("+ ports.dns = 8653") == 2
    assert "blue" in output
    assert "hunter2" not in output
    assert "c1 needs a restart to apply ports.dns." in output
    assert "not in effect: ports.dns" in client.call("rostra", "doctor").stdout

    failed = ansible.play("restart")
    assert "The restart has stopped at s1" in failed.stdout, failed.stdout + failed.stderr
    assert ansible.changed(failed)["c1"] == (0, 0)

    del of_server["rostra_http_port"]
    list(follow(ansible, "Restart"))
    assert client.said("dig", "+short", "@127.0.0.1", "-p", "8653", "c1.node.consul").strip() == client.address
    assert set(ansible.changed(play(ansible, "restart")).values()) == {(0, 0)}
