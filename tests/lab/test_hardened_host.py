"""A server that imitates a hardened RHEL 9, and a Debian client, from one inventory."""

import json
import os
import sys

import pytest

from tests.lab import hardened, hosts
from tests.support.lab.builds import built
from tests.support.lab.collection import TREES, Ansible, installed
from tests.support.lab.intentions import ASK, PERMISSIONS, intentions
from tests.support.lab.plays import REACHED, play
from tests.support.lab.site import APPLICATION, SERVICES
from tests.support.processes import eventually

pytestmark = [pytest.mark.lab, pytest.mark.long, pytest.mark.timeout(2400)]

#: Shows the host's processes the flag of a kernel in FIPS mode. The kernel of the lab may lack its directory.
FIPS = """
mkdir -p /run/fips/crypto /run/fips/kernel/random
echo 1 > /run/fips/crypto/fips_enabled
cp /proc/sys/kernel/random/boot_id /run/fips/kernel/random
mount --bind /run/fips /proc/sys
"""
#: An address of the client that the inventory does not list.
OUTSIDE = f"{hosts.NETWORK}.200"
CONNECT_FROM_A_MESH_PORT = f"import socket; socket.create_connection(('{OUTSIDE}', 22), 30, ('', 21100))"


def controller_of(lab, archives):
    """Boot the two hosts, and return Ansible with their inventory."""
    installed(lab)
    api = hardened.add(lab, "api-1", TREES)
    web = lab.add("web-1")

    def group(host, **variables):
        own = {"ansible_host": host.address, "rostra_services": [SERVICES[host.name]]}
        return {"hosts": {host.name: own | variables}}

    common = {
        "ansible_python_interpreter": "/usr/bin/python3",
        "rostra_wheelhouse": str(archives),
        "rostra_envoy": True,
        "rostra_config_entries": [
            {"Kind": "service-defaults", "Name": "api", "Protocol": "http"},
            intentions(Permissions=PERMISSIONS),
        ],
    }
    children = {
        "rostra_servers": group(api, ansible_user=hardened.USER, rostra_firewall=True, rostra_dns_state="present"),
        "rostra_agents": group(web, ansible_user="root"),
    }
    return Ansible(lab, {"all": {"vars": common, "children": children}})


@pytest.fixture(scope="module")
def bare(lab):
    archive = built("wheelhouse", "ENVOY=1")
    return controller_of(lab, archive.with_name(archive.name.replace(os.uname().machine, "*")))


@pytest.fixture(scope="module")
def ansible(bare):
    api = bare.lab.hosts["api-1"]
    api.said("firewall-cmd", "--permanent", "--add-port=21255/tcp")
    api.said("firewall-cmd", "--add-port=7000/tcp")
    interrupt_installation(bare)
    play(bare, "site")
    assert "7000/tcp" in api.said("firewall-cmd", "--list-ports")
    return bare


def interrupt_installation(ansible):
    """Leave the client with parts of the files, both beside the archive and in their place."""
    name = ansible.inventory["all"]["vars"]["rostra_wheelhouse"].rpartition("/")[2]
    version = name.removeprefix("rostra-").removesuffix("-*.tar.gz")
    script = 'for root in "$0" wheels/unpacked/root; do install -D /dev/null "/opt/rostra/$root/bin/python"; done'
    ansible.lab.hosts["web-1"].said("sh", "-ec", script, version)


def refusal(ansible, **variables):
    done = ansible.play("site", "-e", json.dumps(variables))
    assert done.returncode != 0
    assert {changed for changed, _ in ansible.changed(done).values()} == {0}
    return done.stdout


def test_unsupported_server_stops_the_play_before_any_change(bare):
    api = bare.lab.hosts["api-1"]
    api.said("sh", "-ec", FIPS)
    try:
        assert "api-1: the host is in FIPS mode" in refusal(bare)
    finally:
        api.said("umount", "/proc/sys")


def test_preflight_names_unusable_packages_and_directories(bare):
    (bare.lab.directory / "a_arm64.deb").touch()
    output = refusal(bare, rostra_envoy_package="a_arm64.deb", rostra_install_dir="/tmp/rostra")
    assert "rostra_envoy_package needs Debian or Ubuntu" in output
    assert "/tmp/rostra is mounted with noexec" in output


def test_debian_package_is_accepted_only_on_debian(bare):
    package = bare.lab.directory / "rostra_1.0.0-1_amd64.deb"
    package.touch()
    output = refusal(bare, rostra_package=str(package), rostra_envoy=False)
    assert "api-1: rostra_package needs Debian or Ubuntu" in output
    assert '"web-1: ' not in output


def test_second_run_changes_nothing(ansible):
    again = play(ansible, "site")
    assert set(ansible.changed(again).values()) == {(0, 0)}, again.stdout


def test_dns_the_mesh_and_a_deny_work_after_a_reboot(ansible):
    api, web = ansible.lab.hosts.values()
    api.reboot()
    api.said(*APPLICATION)

    eventually("DNS resolves", lambda: api.address in api.said("getent", "hosts", "api.service.consul"), 60, 1)
    eventually("a call passes", lambda: web.said("python3", "-c", ASK, "/") == "200 None\n", 60, 1)
    assert web.said("python3", "-c", ASK, "/admin") == "403 web => api: Permissions[0]\n"
    reserved = api.said("sysctl", "-n", "net.ipv4.ip_local_reserved_ports")
    assert reserved == "8300-8301,8500,8600,9090,15001,21000-21255,21500-21755\n"
    eventually("doctor finds no problem", lambda: api.said("rostra", "doctor"), 60, 1)


def test_only_nodes_reach_the_ports_also_after_firewalld_restarts(ansible):
    api = ansible.lab.hosts["api-1"]
    probe = hosts.in_namespace(ansible.lab.controller, [sys.executable, "-c", REACHED, api.address])
    for verb in ("is-active", "reload", "restart"):
        api.said("systemctl", verb, "firewalld")
        eventually("firewalld is ready", lambda: api.said("firewall-cmd", "--state"), 30, 1)
        assert hosts.run(*probe) == "[22]\n", verb


def test_outbound_connection_may_use_a_restricted_port(ansible):
    api, web = ansible.lab.hosts.values()
    web.said("ip", "address", "replace", f"{OUTSIDE}/24", "dev", "eth0")
    api.said("python3", "-c", CONNECT_FROM_A_MESH_PORT)


def test_destroy_closes_only_the_ports_that_the_role_opened(ansible):
    api = ansible.lab.hosts["api-1"]
    play(ansible, "destroy", "-e", "rostra_destroy=all")
    assert api.said("firewall-cmd", "--permanent", "--list-ports") == "21255/tcp\n"
    assert api.said("find", "/etc", "/opt", "/usr/bin", "/usr/local", "-name", "rostra*") == ""
