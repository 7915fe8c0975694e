"""The addresses that checks and proxies may connect to, in every notation."""

import pytest

from rostra.runtime.network.targets import ANYWHERE, Targets


@pytest.mark.parametrize(
    "address",
    [
        "169.254.169.254",
        "169.254.170.2",
        "::ffff:169.254.169.254",
        "64:ff9b::a9fe:a9fe",
        "fd00:ec2::254",
        "fe80::a9fe:a9fe%eth0",
        "100.100.100.200",
    ],
)
def test_cloud_metadata_is_refused_unless_configured(address: str) -> None:
    assert "check_targets" in ANYWHERE.refusal(address)
    assert "check_targets" in Targets(["0.0.0.0/0", "::/0"]).refusal(address)
    assert not Targets(
        ["169.254.0.0/16", "64:ff9b::a9fe:0/112", "fd00:ec2::254", "fe80::a9fe:a9fe", "100.100.100.200"]
    ).refusal(address)


def test_without_networks_everything_else_may_be_reached() -> None:
    for address in ("127.0.0.1", "10.1.2.3", "8.8.8.8", "::1", "2001:db8::1", "fe80::1%lo"):
        assert not ANYWHERE.refusal(address)


def test_with_networks_nothing_else_may_be_reached() -> None:
    targets = Targets(["10.0.0.0/8", "2001:db8::/32"])
    assert not targets.refusal("10.1.2.3")
    assert not targets.refusal("::ffff:10.1.2.3")
    assert not targets.refusal("2001:db8::7")
    for address in ("127.0.0.1", "::1", "11.0.0.1"):
        assert "is outside this agent's check_targets" in targets.refusal(address)


def test_invalid_address_is_refused() -> None:
    assert ANYWHERE.refusal("metadata.google.internal")
