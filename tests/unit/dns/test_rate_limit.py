"""The classification and rate limit of untrusted clients."""

import dnslib
import pytest

from rostra.dns import rate_limit
from rostra.dns.rate_limit import UntrustedClients, over_tcp
from tests.support.dns_floods import query


def test_private_networks_are_trusted_unless_others_are_named() -> None:
    private = ["127.0.0.1", "10.1.2.3", "172.31.255.255", "192.168.0.1", "::1", "fd00::1", "fe80::1%eth0"]
    public = ["172.32.0.0", "203.0.113.9", "2001:db8::1", "a00::1"]
    for _ in range(2):
        assert list(filter(UntrustedClients((), 1).is_trusted, private + public)) == private
    assert list(filter(UntrustedClients(["203.0.113.1/24"], 1).is_trusted, private + public)) == ["203.0.113.9"]


def test_loopback_socket_needs_no_client_check() -> None:
    hosts = ["127.0.0.1", "127.9.9.9", "::1", "0.0.0.0", "::", "10.0.0.1"]
    assert list(filter(UntrustedClients((), 1).can_reach, hosts)) == hosts[3:]
    assert list(filter(UntrustedClients(["127.0.0.1/32"], 1).can_reach, hosts)) == hosts


@pytest.mark.parametrize(
    ("one", "neighbour", "other"),
    [("203.0.113.1", "203.0.113.254", "203.0.114.1"), ("2001:db8:0:1::1", "2001:db8:0:ff::1", "2001:db8:0:100::1")],
)
def test_rate_limit_is_per_network_and_second(one: str, neighbour: str, other: str) -> None:
    limits = UntrustedClients((), 2)
    for _ in range(2):
        assert list(map(limits.admits, (one, neighbour, one, neighbour, other))) == [True, True, False, False, True]
        limits.tick()
    assert all(map(UntrustedClients((), 0).admits, 1000 * [one]))


def test_spoofed_addresses_use_limited_memory(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(rate_limit, "PREFIXES_MAX", 10)
    limits = UntrustedClients((), 2)
    assert sum(limits.admits(f"203.0.{n}.1") for n in range(100)) == 10
    assert limits.admits("203.0.0.1")


@pytest.mark.parametrize("edns", [0, 4096])
def test_truncated_reply_is_no_longer_than_the_query(edns: int) -> None:
    packet = query("web.service.consul", edns=edns)
    reply = over_tcp(packet)
    assert reply is not None
    assert len(reply) == len(packet)
    assert dnslib.DNSRecord.parse(reply).header.tc
    assert over_tcp(reply) is None
