"""Debian 13 beside Debian 12 in one cluster, from one archive, and with Envoy."""

from pathlib import Path

import pytest

from tests.lab import hosts
from tests.support.lab.builds import built
from tests.support.lab.collection import TREES, Ansible, installed
from tests.support.lab.intentions import ASK, PERMISSIONS, intentions
from tests.support.lab.site import APPLICATION, REACH, SERVICES
from tests.support.processes import eventually

pytestmark = [pytest.mark.lab, pytest.mark.long, pytest.mark.timeout(1800)]


def test_hosts_of_two_debian_releases_carry_tcp_and_http(lab: hosts.Lab, wheelhouse: Path) -> None:
    installed(lab)
    envoy = built("envoy-deb")
    web = lab.add("web-1", hosts.root_tree(TREES, "trixie"))
    api = lab.add("api-1")

    def group(host: hosts.Host) -> dict[str, object]:
        about = {"ansible_host": host.address, "rostra_wheelhouse": str(wheelhouse)}
        return {"hosts": {host.name: about | {"rostra_services": [SERVICES[host.name]]}}}

    common: dict[str, object] = {
        "ansible_user": "root",
        "ansible_python_interpreter": "/usr/bin/python3",
        "rostra_envoy_package": str(envoy),
        "rostra_config_entries": [intentions(Action="allow")],
    }
    children = {"rostra_servers": group(web), "rostra_agents": group(api)}
    ansible = Ansible(lab, {"all": {"vars": common, "children": children}})
    done = ansible.play("site")
    assert done.returncode == 0, done.stdout + done.stderr
    api.said(*APPLICATION)
    eventually("web reaches api through the mesh", lambda: web.said(*REACH) == "200\n", 30)

    common["rostra_config_entries"] = [
        {"Kind": "service-defaults", "Name": "api", "Protocol": "http"},
        intentions(Permissions=PERMISSIONS),
    ]
    done = ansible.play("site")
    assert done.returncode == 0, done.stdout + done.stderr

    def answers(path: str, wanted: str) -> None:
        def look() -> bool:
            got = web.said("python3", "-c", ASK, path).strip()
            assert got == wanted, [got, *(one.said("journalctl", "-n", "20", "-u", "rostra*") for one in (web, api))]
            return True

        eventually(f"{path} gets {wanted}", look, 30, 1)

    answers("/admin", "403 web => api: Permissions[0]")
    answers("/", "200 None")
    # The header shows that api's sidecar is Envoy. So must web's be, on the newer Debian.
    assert web.said("cat", "/etc/debian_version").startswith("13")
    assert web.said("pgrep", "--full", "^envoy ")
    eventually("doctor finds no fault", lambda: web.said("rostra", "doctor"), 20)
    again = ansible.play("site")
    assert set(ansible.changed(again).values()) == {(0, 0)}, again.stdout
