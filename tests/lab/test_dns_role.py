"""The role rostra_dns: a host finds services by their names, with each resolver that Debian has for it."""

import json
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.lab import hosts
from tests.support.lab.collection import Ansible, installed
from tests.support.processes import eventually

pytestmark = [pytest.mark.lab, pytest.mark.long, pytest.mark.timeout(1800)]

ROLE = """
- hosts: all
  gather_facts: false
  tasks:
    - ansible.builtin.include_role: {name: rostra.rostra.rostra_dns}
"""
#: What it answers to every question shows whom a host has asked.
FORMER = f"{hosts.NETWORK}.1"
ITS_ANSWER = "192.0.2.7"
#: How each is set up before we come: it asks FORMER for everything.
BEFORE = {
    "systemd-resolved": f"resolvectl dns eth0 {FORMER}; nameserver=127.0.0.53",
    "dnsmasq": f"printf 'no-resolv\\nserver={FORMER}\\n' > /etc/dnsmasq.d/former.conf; nameserver=127.0.0.1",
    "unbound": (
        "printf 'server:\\n  module-config: iterator\\nforward-zone:\\n  name: .\\n"
        f"  forward-addr: {FORMER}\\n' > /etc/unbound/unbound.conf.d/former.conf; nameserver=127.0.0.1"
    ),
}


@pytest.fixture(scope="module")
def ansible(lab: hosts.Lab, wheelhouse: Path) -> Iterator[Ansible]:
    installed(lab)
    host = lab.add("s1")
    host.install(*BEFORE, "dns-root-data")  # unbound does not start without the root's key
    _stop_resolvers(host)
    (lab.directory / "dns.yml").write_text(ROLE)
    about = {
        "ansible_host": host.address,
        "ansible_user": "root",
        "ansible_python_interpreter": "/usr/bin/python3",
        "rostra_wheelhouse": str(wheelhouse),
        "rostra_services": [{"name": "web", "port": 80}],
    }
    found = Ansible(lab, {"all": {"children": {"rostra_servers": {"hosts": {"s1": about}}}}})
    done = found.play("site")
    assert done.returncode == 0, done.stdout + done.stderr
    former = [
        "-m",
        "dnslib.fixedresolver",
        "--response",
        f". 60 IN A {ITS_ANSWER}",
        "--address",
        FORMER,
        "--port",
        "53",
    ]
    with subprocess.Popen(hosts.in_namespace(lab.controller, [sys.executable, *former])) as server:
        yield found
        server.kill()


def _stop_resolvers(host: hosts.Host) -> None:
    """Stop systemd-resolved last, because the others' resolvconf hooks start it."""
    for resolver in reversed(BEFORE):
        host.said("systemctl", "stop", resolver)


def _play(ansible: Ansible, *words: str) -> int:
    """How much it changed."""
    done = ansible.play(f"{ansible.lab.directory}/dns.yml", *words)
    assert done.returncode == 0, done.stdout + done.stderr
    return ansible.changed(done)["s1"][0]


def _finds(host: hosts.Host, name: str) -> str:
    return (host.call("getent", "hosts", name).stdout.split() or [""])[0]


@pytest.mark.parametrize("resolver", BEFORE)
def test_host_resolves_services_and_keeps_its_resolver_for_other_names(ansible: Ansible, resolver: str) -> None:
    host = ansible.lab.hosts["s1"]

    def files() -> str:
        return host.said("sh", "-c", "find /etc -type f -exec sha256sum {} + | sort -k2")

    _stop_resolvers(host)  # a failed test may have left one on port 53
    host.said("systemctl", "start", resolver)
    host.said(
        "sh", "-ec", f"{BEFORE[resolver]}; rm -f /etc/resolv.conf; echo nameserver $nameserver > /etc/resolv.conf"
    )
    if resolver != "systemd-resolved":
        host.said("systemctl", "restart", resolver)
    eventually("the former server answers", lambda: _finds(host, "other.example") == ITS_ANSWER, 20)
    before = files()

    assert _play(ansible) > 0
    assert _finds(host, "web.service.consul") == host.address
    assert _finds(host, "other.example") == ITS_ANSWER
    assert _play(ansible) == 0

    assert _play(ansible, "-e", "rostra_dns_state=absent") > 0
    assert _finds(host, "web.service.consul") == ITS_ANSWER
    assert files() == before
    assert _play(ansible, "-e", "rostra_dns_state=absent") == 0


def test_the_agent_itself_can_be_the_resolver_on_port_53_without_being_root(ansible: Ansible) -> None:
    host = ansible.lab.hosts["s1"]
    _stop_resolvers(host)
    done = ansible.play("site", "-e", json.dumps({"rostra_config": {"ports": {"dns": 53}, "recursors": [FORMER]}}))
    assert done.returncode == 0, done.stdout + done.stderr
    host.said(
        "sh", "-ec", "systemctl restart rostra; rm -f /etc/resolv.conf; echo nameserver 127.0.0.1 > /etc/resolv.conf"
    )

    eventually("it knows the service", lambda: _finds(host, "web.service.consul") == host.address, 20)
    assert _finds(host, "other.example") == ITS_ANSWER
    assert host.said("systemctl", "show", "--value", "-p", "User", "rostra").strip() == "rostra"
