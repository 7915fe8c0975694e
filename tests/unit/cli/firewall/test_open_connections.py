"""A redirect resets no open connection unless the operator has accepted that."""

import errno
import os
import socket
import sys
from ipaddress import ip_address
from pathlib import Path
from typing import Any

import pytest

from rostra.cli.firewall import redirect_bypass
from rostra.cli.firewall.kernel_sockets import End, established

REDIRECT = ("connect", "redirect-traffic", "-proxy-uid=60900", "-proxy-inbound-port=21000")


@pytest.fixture
def nft_calls(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Stand in for `nft`, and for a kernel that cannot track connections. Return the file with the calls of `nft`."""

    def refuse(local: End, remote: End) -> None:
        raise OSError(errno.EINVAL, os.strerror(errno.EINVAL))

    nft = tmp_path / "nft"
    nft.write_text(f'#!/bin/sh\necho "$@" >> {tmp_path}/calls\n')
    nft.chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setattr(redirect_bypass, "track", refuse)
    return tmp_path / "calls"


def has_connection_to(address: str, monkeypatch: pytest.MonkeyPatch) -> None:
    ends = End(ip_address("192.0.2.1"), 40000), End(ip_address(address), 5432)
    monkeypatch.setattr(redirect_bypass, "established", lambda: [ends])


def test_rules_are_refused_if_they_could_reset_a_connection(
    rostra_cli: Any, nft_calls: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    has_connection_to("192.0.2.2", monkeypatch)
    done = rostra_cli(*REDIRECT)
    assert done.status == 1
    assert "use -force" in done.err
    assert nft_calls.read_text().splitlines() == ["--check -f -"]


@pytest.mark.parametrize(
    ("address", "program", "flags"),
    [("127.0.0.1", "rostra", ()), ("192.0.2.2", "rostra", ("-force",)), ("192.0.2.2", "consul", ())],
)
def test_rules_apply_without_such_a_connection_or_on_request(
    rostra_cli: Any, nft_calls: Path, monkeypatch: pytest.MonkeyPatch, address: str, program: str, flags: tuple[str]
) -> None:
    has_connection_to(address, monkeypatch)
    monkeypatch.setattr(sys, "argv", [program])
    assert rostra_cli(*REDIRECT, *flags).status == 0
    assert "-f -" in nft_calls.read_text().splitlines()


def test_established_lists_both_ends_of_a_connection_and_no_listener() -> None:
    with socket.create_server(("127.0.0.1", 0)) as server, socket.create_connection(server.getsockname()) as client:
        near, far = (End(ip_address(host), port) for host, port in (client.getsockname(), client.getpeername()))
        with server.accept()[0]:
            assert {ends for ends in established() if far in ends} == {(near, far), (far, near)}
