"""This collection takes over the hosts that the oldest supported one installed."""

import re

import pytest

from tests.support.lab.collection import Ansible, installed, released_collection
from tests.support.lab.packages import released_wheelhouse
from tests.support.lab.plays import play
from tests.support.lab.site import APPLICATION, REACH, SERVICES
from tests.support.processes import eventually
from tests.support.releases import LEVELS, VERSIONS

pytestmark = [pytest.mark.lab, pytest.mark.long, pytest.mark.timeout(1800)]

#: Opens a connection through the mesh, and uses it only after a write to the FIFO /run/send.
HOLD = """
import socket
connection = socket.create_connection(("127.0.0.1", 9191))
open("/run/connected", "w").close()
open("/run/send").read()
connection.sendall(b"GET / HTTP/1.0\\r\\n\\r\\n")
open("/run/response", "wb").write(connection.recv(12))
"""


def test_takeover_changes_only_the_units_and_closes_no_connection(lab):
    installed(lab, released_collection(VERSIONS[0]))
    about = {name: {"ansible_host": lab.add(name).address, "rostra_services": [SERVICES[name]]} for name in SERVICES}
    common = {
        "rostra_wheelhouse": str(released_wheelhouse(VERSIONS[0])),
        "ansible_user": "root",
        "ansible_python_interpreter": "/usr/bin/python3",
        "rostra_intentions": [{"source": "web", "destination": "api"}],
        "rostra_firewall": True,
    }
    groups = {"rostra_servers": "api-1", "rostra_agents": "web-1"}
    children = {group: {"hosts": {name: about[name]}} for group, name in groups.items()}
    ansible = Ansible(lab, {"all": {"vars": common, "children": children}})
    web = lab.hosts["web-1"]
    lab.hosts["api-1"].said(*APPLICATION)
    play(ansible, "site")
    eventually("a call passes", lambda: web.said(*REACH) == "200\n", 30, 1)
    web.said("mkfifo", "/run/send")
    web.said("systemd-run", "python3", "-c", HOLD)
    eventually("the connection is open", lambda: web.call("test", "-e", "/run/connected").returncode == 0, 10)

    installed(lab)
    output = play(ansible, "site", "--diff").stdout

    web.said("sh", "-c", "echo > /run/send")
    eventually("the old connection works", lambda: web.call("cat", "/run/response").stdout == "HTTP/1.0 200", 10)
    assert "rostra.json" not in output
    assert all(file.endswith(".service") for file in re.findall(r"(?m)^\+\+\+ after:? ?(\S*)", output)), output
    assert set(ansible.changed(play(ansible, "site")).values()) == {(0, 0)}


def test_host_that_never_had_the_release_goes_back_with_that_releases_collection(lab, wheelhouse):
    installed(lab)
    release = VERSIONS[0]
    host = lab.add("s1")
    variables = {"ansible_host": host.address, "ansible_user": "root", "rostra_wheelhouse": str(wheelhouse)}
    variables["rostra_max_feature_level"] = LEVELS[release]
    ansible = Ansible(lab, {"rostra_servers": {"hosts": {"s1": variables}}})
    play(ansible, "site")
    variables["rostra_wheelhouse"] = str(released_wheelhouse(release))
    assert f"with the collection of {release}" in ansible.play("upgrade").stdout

    installed(lab, released_collection(release))
    play(ansible, "upgrade")

    assert host.said("rostra", "version").startswith(f"Rostra v{release}\n")
