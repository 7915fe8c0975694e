"""Debian 13 beside Debian 12 in one cluster, each with the wheelhouse for its Python."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.lab import hosts
from tests.lab.conftest import TREES, Ansible, installed
from tests.lab.test_site import APPLICATION, REACH, SERVICES
from tests.support.processes import REPO, eventually

pytestmark = [pytest.mark.lab, pytest.mark.long, pytest.mark.timeout(1800)]


def test_hosts_of_two_releases_make_one_cluster_with_a_mesh(lab: hosts.Lab, wheelhouse: Path) -> None:
    installed(lab)
    newer = REPO / hosts.run("make", "-s", "-C", str(REPO), "wheelhouse", "FOR=3.13").split()[-1]
    web, api = lab.add("web-1", hosts.root_tree(TREES, "trixie")), lab.add("api-1")

    def group(host: hosts.Host, wheels: Path) -> dict[str, object]:
        about = {"ansible_host": host.address, "rostra_wheelhouse": str(wheels)}
        return {"hosts": {host.name: about | {"rostra_services": [SERVICES[host.name]]}}}

    common = {
        "ansible_user": "root",
        "ansible_python_interpreter": "/usr/bin/python3",
        "rostra_intentions": [{"source": "web", "destination": "api"}],
    }
    children = {"rostra_servers": group(web, newer), "rostra_agents": group(api, wheelhouse)}
    ansible = Ansible(lab, {"all": {"vars": common, "children": children}})
    done = ansible.play("site")
    assert done.returncode == 0, done.stdout + done.stderr
    api.said(*APPLICATION)
    eventually("web reaches api through the mesh", lambda: web.said(*REACH) == "200\n", 30)
    eventually("doctor finds no fault", lambda: web.said("rostra", "doctor"), 20)
    again = ansible.play("site")
    assert set(ansible.changed(again).values()) == {(0, 0)}, again.stdout
