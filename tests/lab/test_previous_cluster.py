"""A cluster that the previous release installed with its own collection upgrades to this version under load."""

import re

import pytest

from rostra import __version__
from tests.support.lab.collection import Ansible, installed, released_collection
from tests.support.lab.packages import released_wheelhouse
from tests.support.lab.plays import play
from tests.support.lab.site import APPLICATION, REACH, SERVERS, SERVICES, TOKEN, under_load
from tests.support.processes import eventually
from tests.support.releases import PREVIOUS_LEVEL_VERSION

pytestmark = [pytest.mark.lab, pytest.mark.long, pytest.mark.alone, pytest.mark.timeout(1800)]


def test_upgrade_fails_no_call_and_the_play_still_owns_its_denies(lab, wheelhouse):
    installed(lab, released_collection(PREVIOUS_LEVEL_VERSION))
    about = {name: {"ansible_host": lab.add(name).address} for name in (*SERVERS, *SERVICES)}
    sources = [{"Name": "*", "Action": "allow"}, {"Name": "batch", "Action": "deny"}]
    common = {
        "ansible_user": "root",
        "ansible_python_interpreter": "/usr/bin/python3",
        "rostra_wheelhouse": str(released_wheelhouse(PREVIOUS_LEVEL_VERSION)),
        "rostra_upgrade_hold": 2,
        "rostra_intentions": [{"source": "web", "destination": "api"}],
        "rostra_config_entries": [{"Kind": "service-intentions", "Name": "db", "Sources": sources}],
    }
    agents = {name: about[name] | {"rostra_services": [service]} for name, service in SERVICES.items()}
    servers = {name: about[name] for name in SERVERS}
    children = {"rostra_servers": {"hosts": servers}, "rostra_agents": {"hosts": agents}}
    ansible = Ansible(lab, {"all": {"vars": common, "children": children}})
    lab.hosts["api-1"].said(*APPLICATION)
    play(ansible, "site")
    eventually("a call passes", lambda: lab.hosts["web-1"].said(*REACH) == "200\n", 30, 1)
    installed(lab)
    preview = play(ansible, "site", "--check", "--diff")
    assert set(ansible.changed(preview).values()) == {(1, 0)}
    changed_files = re.findall(r"(?m)^--- before: (\S+)", preview.stdout)
    assert set(changed_files) == {"/etc/systemd/system/rostra.service"}, preview.stdout
    common["rostra_wheelhouse"] = str(wheelhouse)

    with under_load(lab.hosts, {"web-1": (5, 20, 20)}, "api.service.consul") as loads:
        play(ansible, "upgrade")
        play(ansible, "site")

    assert loads["web-1"]["failed"] == {"write": [], "question": [], "call": []}
    assert {host.said("rostra", "version").split()[1] for host in lab.hosts.values()} == {f"v{__version__}"}
    sources.pop()
    play(ansible, "site", "--limit=s1")
    assert lab.hosts["s1"].said("rostra", "intention", "check", TOKEN, "batch", "db") == "Allowed\n"
