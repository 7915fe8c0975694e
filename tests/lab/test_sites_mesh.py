"""The mesh across sites, from the plays: an outbound-only secondary is called by its primary and by a peer.

Each of the three sites is one host with a mesh gateway. The peer has an inventory of its own.
"""

import json
import re
from pathlib import Path
from typing import Any

import pytest

from tests.lab import hosts
from tests.support.lab.collection import Ansible, installed
from tests.support.processes import eventually

pytestmark = [pytest.mark.lab, pytest.mark.long, pytest.mark.timeout(3600)]

TOKEN_FLAG = "-token-file=/etc/rostra/management-token"
UPSTREAM_PORT = 9191


def _web(**site: str) -> dict[str, Any]:
    upstream = {"destination_name": "ssh", "local_bind_port": UPSTREAM_PORT, **site}
    return {"name": "web", "connect": {"sidecar_service": {"proxy": {"upstreams": [upstream]}}}}


@pytest.fixture(scope="module")
def clusters(lab: hosts.Lab, wheelhouse: Path) -> tuple[Ansible, Ansible]:
    """Install the peer `shop` on s3, and then the federation of dc1 on s1 and edge on s2."""
    installed(lab)
    at = {name: {"ansible_host": lab.add(name).address} for name in ("s1", "s2", "s3")}
    common = {
        "ansible_user": "root",
        "ansible_python_interpreter": "/usr/bin/python3",
        "rostra_wheelhouse": str(wheelhouse),
        "rostra_firewall": True,
        "rostra_mesh_gateway": True,
        "rostra_recovery_key_dir": "",
    }
    of_shop = {
        "rostra_peerings": [{"name": "edge", "token_to": "edge.token"}],
        "rostra_services": [_web(destination_peer="edge")],
    }
    shop = {"all": {"vars": common | of_shop, "children": {"rostra_servers": {"hosts": {"s3": at["s3"]}}}}}
    of_edge = {
        "rostra_datacenter": "edge",
        "rostra_services": [{"name": "ssh", "port": 22, "connect": {"sidecar_service": {}}}],
        "rostra_peerings": [{"name": "shop", "token_from": "edge.token"}],
        "rostra_exports": {"ssh": ["shop"]},
        "rostra_peer_intentions": [{"source": "peer:shop/web", "destination": "ssh"}],
    }
    servers = {
        "s1": at["s1"] | {"rostra_datacenter": "dc1", "rostra_services": [_web(datacenter="edge")]},
        "s2": at["s2"] | of_edge,
    }
    sites = {
        "rostra_datacenters": ["dc1", "edge"],
        "rostra_outbound_only_datacenters": ["edge"],
        "rostra_intentions": [{"source": "web", "destination": "ssh"}],
    }
    federation = {"all": {"vars": common | sites, "children": {"rostra_servers": {"hosts": servers}}}}
    found = Ansible(lab, shop), Ansible(lab, federation)
    output = "".join(_site(one, "-v") for one in found)
    assert (lab.directory / "edge.token").read_text().strip() not in output
    return found


def test_primary_and_peer_call_the_site_whose_gateway_dials_out(clusters: tuple[Ansible, Ansible]) -> None:
    for caller in ("s1", "s3"):
        host = clusters[0].lab.hosts[caller]

        def passes(host: hosts.Host = host) -> str:
            done = host.call("rostra", "mesh", "check", TOKEN_FLAG, "web")
            assert done.returncode == 0, done.stdout + done.stderr
            return done.stdout

        report = eventually(f"mesh check passes on {caller}", passes, 90, 1)
        assert "mesh gateways at this site: 1 of 1 healthy" in report
        assert "the application sent data" in report


def test_second_run_changes_nothing(clusters: tuple[Ansible, Ansible]) -> None:
    for output in map(_site, clusters):
        assert set(re.findall(r"changed=(\d+)", output.partition("PLAY RECAP")[2])) == {"0"}, output


def test_gateway_export_intention_and_peering_are_removed(clusters: tuple[Ansible, Ansible]) -> None:
    removed = {
        "rostra_mesh_gateway": False,
        "rostra_exports": {},
        "rostra_peer_intentions": [],
        "rostra_peerings": [{"name": "shop", "state": "absent"}],
    }
    _site(clusters[1], "--limit=s2", "-e", json.dumps(removed))
    edge = clusters[1].lab.hosts["s2"]
    for command, gone in (
        ("peering list", "shop"),
        ("intention list", "peer:"),
        ("catalog services", "mesh-gateway"),
        ("acl role list", "rostra-gateway-s2"),
    ):
        assert gone not in edge.said("rostra", *command.split(), TOKEN_FLAG)
    assert "default" not in edge.said("rostra", "config", "list", "-kind=exported-services", TOKEN_FLAG)


def _site(ansible: Ansible, *words: str) -> str:
    done = ansible.play("site", *words)
    assert done.returncode == 0, done.stdout[-6000:] + done.stderr
    return done.stdout
