"""`rostra dns setup` with a real systemd-resolved that has a global DNS server."""

import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from rostra.cli.commands.setup import dns
from rostra.cli.errors import Failed
from tests.lab import hosts
from tests.support.processes import eventually

pytestmark = [pytest.mark.lab, pytest.mark.long]

OF_AGENT = "192.0.2.1"
OF_GLOBAL_SERVER = "192.0.2.2"


class LabHost(dns.Host):
    def __init__(self, host: hosts.Host) -> None:
        super().__init__(str(host.directory / "root"))
        self.host = host

    def run(self, *argv: str) -> str:
        done = self.host.call(*argv)
        if done.returncode:
            raise Failed(done.stderr)
        return done.stdout

    def finds(self, name: str) -> str:
        return self.host.call("getent", "ahostsv4", name).stdout.partition(" ")[0]

    def misses(self, domain: str) -> str:
        return "" if self.finds(f"web.service.{domain}") == OF_AGENT else "not the agent's response"


@contextmanager
def dns_server(host: hosts.Host, port: int, address: str) -> Iterator[None]:
    flags = ["--response", f". 0 IN A {address}", "--address", "127.0.0.1", "--port", str(port)]
    program = hosts.in_namespace(host.namespace, [sys.executable, "-m", "dnslib.fixedresolver", *flags])
    with subprocess.Popen(program) as server:
        try:
            yield
        finally:
            server.kill()


def test_only_the_domain_goes_to_the_agent_also_after_a_reboot(lab: hosts.Lab) -> None:
    booted = lab.add("s1")
    booted.install("systemd-resolved", "iproute2")
    host = LabHost(booted)
    host.write("/etc/systemd/resolved.conf.d/global.conf", "[Resolve]\nDNS=127.0.0.1:5300\n")
    host.run("sh", "-ec", "rm -f /etc/resolv.conf; echo nameserver 127.0.0.53 > /etc/resolv.conf")
    host.run("systemctl", "restart", dns.RESOLVED)
    target = dns.Target("127.0.0.1", 8600, ["consul"])

    def is_routed() -> bool:
        return not host.misses("consul") and host.finds("other.example") == OF_GLOBAL_SERVER

    with dns_server(booted, 8600, OF_AGENT), dns_server(booted, 5300, OF_GLOBAL_SERVER):
        assert dns.apply(host, dns.RESOLVED, target)
        eventually("each name reaches its server", is_routed)
        assert not dns.apply(host, dns.RESOLVED, target)

        host.run("systemctl", "restart", dns.RESOLVED)
        eventually("a restart keeps that", is_routed)
        booted.cut_power()
        hosts.run("ip", "-n", booted.namespace, "link", "delete", "rostra-dns")  # the lab's network outlives a host
        booted.boot()
        eventually("a reboot keeps that", is_routed)

        host.run("systemctl", "disable", "--now", "rostra-dns")
        eventually("it is undone", lambda: host.finds("web.service.consul") == OF_GLOBAL_SERVER)
