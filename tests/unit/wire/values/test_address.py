import pytest

from rostra.wire.values.address import host_port, split_host_port, split_optional_port


@pytest.mark.parametrize("host", ["host", "10.0.0.1", "::1", "fe80::1%eth0", ""])
@pytest.mark.parametrize("split", [split_host_port, split_optional_port])
def test_split_undoes_host_port(split, host):
    assert split(host_port(host, 80)) == (host, "80")


@pytest.mark.parametrize(("address", "host"), [("host", "host"), ("::1", "::1"), ("[::1]", "::1")])
def test_port_may_be_missing(address, host):
    assert split_optional_port(address) == (host, None)


def test_address_without_a_required_port_has_no_host():
    assert split_host_port("80") == ("", "80")
