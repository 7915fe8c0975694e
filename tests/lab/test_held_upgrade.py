"""The play `upgrade` with `rostra_max_feature_level`: trying a release, going back, finishing, and a new revision."""

import json
import socket
from collections.abc import Iterator
from pathlib import Path

import pytest

from rostra import __version__
from rostra.wire.feature_level import LEVEL
from tests.lab import hosts, packaged
from tests.lab.checkout import write_files
from tests.lab.packaged import get, served_connection, service
from tests.support.lab.builds import built
from tests.support.lab.collection import Ansible, installed, released_collection
from tests.support.lab.packages import bundle_of, released_wheelhouse
from tests.support.lab.plays import play
from tests.support.lab.site import TOKEN
from tests.support.processes import eventually
from tests.support.releases import LEVELS, PREVIOUS_LEVEL_VERSION

pytestmark = [pytest.mark.lab, pytest.mark.long, pytest.mark.timeout(2400)]

HELD = LEVELS[PREVIOUS_LEVEL_VERSION]
#: The local port of the service that is reached through each kind of proxy.
PORTS = {"builtin": 9191, "envoy": 9192}
NEW_REVISION = 99
#: Comes first on the path, and makes the members look like a release that is no longer supported.
OLD_MEMBERS = f"""#!/bin/sh
[ "$1" = members ] || exec /usr/local/bin/rostra "$@"
/usr/local/bin/rostra "$@" | sed 's/"{PREVIOUS_LEVEL_VERSION}"/"0.6.0"/'
"""


@pytest.fixture(scope="module")
def ansible(lab: hosts.Lab) -> Ansible:
    """Return a cluster of the previous release, which that release's collection has installed."""
    callees = [service(engine, config={"engine": engine}) for engine in PORTS]
    callers = [service(f"to-{engine}", {engine: port}, config={"engine": engine}) for engine, port in PORTS.items()]
    groups = {
        group: {"hosts": {name: {"ansible_host": lab.add(name).address, "rostra_services": services}}}
        for group, name, services in (("rostra_servers", "s1", callees), ("rostra_agents", "c1", callers))
    }
    common = {
        "ansible_user": "root",
        "ansible_python_interpreter": "/usr/bin/python3",
        "rostra_wheelhouse": str(released_wheelhouse(PREVIOUS_LEVEL_VERSION)),
        "rostra_envoy": True,
        "rostra_offline_mesh": True,
        "rostra_upgrade_hold": 1,
        "rostra_intentions": [{"source": f"to-{engine}", "destination": engine} for engine in PORTS],
    }
    controller = Ansible(lab, {"all": {"vars": common, "children": groups}}, timeout_s=600)
    installed(lab, released_collection(PREVIOUS_LEVEL_VERSION))
    play(controller, "site")
    installed(lab)
    packaged.start_application(lab.hosts["s1"], "8080")
    return controller


@pytest.fixture
def connections(ansible: Ansible) -> Iterator[list[socket.socket]]:
    opened: list[socket.socket] = []
    yield opened
    for connection in opened:
        connection.close()


def test_unsupported_node_stops_the_upgrade_before_any_restart(ansible: Ansible) -> None:
    server = ansible.lab.hosts["s1"]
    before = packaged.main_pid(server, "rostra")
    write_files(server.directory / "root", {"usr/local/sbin/rostra": OLD_MEMBERS})
    try:
        refused = ansible.play("upgrade", "-e", f"rostra_wheelhouse={built('wheelhouse', 'ENVOY=1')}")
    finally:
        server.said("rm", "/usr/local/sbin/rostra")

    assert "The node c1 runs 0.6.0." in refused.stdout, refused.stdout + refused.stderr
    assert packaged.main_pid(server, "rostra") == before


def test_held_upgrade_is_rolled_back_and_then_finished_without_losing_a_connection(
    ansible: Ansible, connections: list[socket.socket]
) -> None:
    lab = ansible.lab
    server, client = lab.hosts.values()
    old = released_wheelhouse(PREVIOUS_LEVEL_VERSION)
    new = built("wheelhouse", "ENVOY=1")

    def upgrade(archive: Path, level: int) -> str:
        """Run the play with connections that were opened before this and each earlier run."""
        connections.extend(served_connection(client, port) for port in PORTS.values())
        output = play(ansible, "upgrade", "-e", f"rostra_wheelhouse={archive} rostra_max_feature_level={level}").stdout
        assert [get(connection).status for connection in connections] == [200] * len(connections)
        for host in lab.hosts.values():
            eventually("the newest proxy is of the active version", lambda h=host: _runs_active_proxy(h), 30, 1)
        return output

    def running() -> tuple[str, int]:
        found = json.loads(server.said("rostra", "operator", "feature", "list", "-format=json", TOKEN))
        return found["Servers"][0]["Version"], found["Level"]

    upgrade(new, HELD)
    assert running() == (__version__, HELD)
    assert client.said("cat", f"/proc/{packaged.main_pid(client, 'rostra')}/comm") == "rostra\n"
    server.said("rostra", "kv", "put", TOKEN, "written", "while held")

    upgrade(old, HELD)
    assert running() == (PREVIOUS_LEVEL_VERSION, HELD)
    assert server.said("rostra", "kv", "get", TOKEN, "written").strip() == "while held"

    upgrade(new, HELD)
    assert upgrade(new, HELD).count("changed=0") == len(lab.hosts)
    upgrade(new, 0)
    eventually("the feature level rises", lambda: running() == (__version__, LEVEL))
    assert "max_feature_level" not in client.said("cat", "/etc/rostra.d/rostra.json")
    refused = ansible.play("upgrade", "-e", f"rostra_wheelhouse={old} rostra_max_feature_level={HELD}")
    assert "never falls" in refused.stdout, refused.stdout + refused.stderr

    upgrade(bundle_of(lab, __version__, revision=NEW_REVISION, base=new), 0)
    for host, unit in ((server, "rostra-server"), (server, "rostra"), (client, "rostra")):
        program = host.said("readlink", f"/proc/{packaged.main_pid(host, unit)}/exe")
        assert program == f"/opt/rostra/{__version__}-{NEW_REVISION}/bin/python\n"


def _runs_active_proxy(host: hosts.Host) -> bool:
    active = host.said("readlink", "-f", "/opt/rostra/current").strip()
    newest = host.said("pgrep", "--newest", "--list-full", "--full", "[-]m rostra.connect_proxy")
    assert f" {active}/bin/python " in newest, newest
    return True
