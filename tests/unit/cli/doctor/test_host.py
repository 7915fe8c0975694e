"""The doctor's probes of this host."""

import os
import socket
from pathlib import Path

import pytest

from rostra.agent.config import load
from rostra.cli.doctor import host
from rostra.cli.doctor.facts import Listener


@pytest.mark.parametrize("address", ["127.0.0.1", "::1"])
def test_listener_process_is_found(address: str) -> None:
    family = socket.AF_INET6 if ":" in address else socket.AF_INET
    with socket.create_server((address, 0), family=family) as tcp, socket.socket(family, socket.SOCK_DGRAM) as udp:
        number = tcp.getsockname()[1]
        udp.bind((address, 0))
        other = udp.getsockname()[1]
        name = Path("/proc/self/comm").read_text().strip()
        found = host.listeners([number, other])
    assert Listener("tcp", address, number, os.getpid(), name) in found
    assert Listener("udp", address, other, os.getpid(), name) in found


def test_lock_holder_must_be_a_rostra_process(tmp_path: Path) -> None:
    lock = tmp_path / "agent.lock"
    assert host.holder(lock) is None
    lock.write_text("1\n")  # the number went to another program since
    assert host.holder(lock) is None


def test_files_with_secrets_are_detected(tmp_path: Path) -> None:
    (tmp_path / "a.hcl").write_text('encrypt = "hush"')
    (tmp_path / "b.json").write_text("{}")
    (tmp_path / "notes.txt").write_text("hush")
    found = {Path(file.path).name: file.is_secret for file in host.config_files([str(tmp_path)], ["hush", ""])}
    assert found == {tmp_path.name: False, "a.hcl": True, "b.json": False}


def test_disk_probe_leaves_no_file(tmp_path: Path) -> None:
    found = host.disk(str(tmp_path))
    assert host.sync_s(str(tmp_path)) is not None
    assert not found.is_read_only
    assert list(tmp_path.iterdir()) == []
    assert host.disk(str(tmp_path / "not" / "yet")).free_bytes > 0
    assert not (tmp_path / "not").exists()


def test_missing_name_server_is_reported() -> None:
    address = "127.0.0.1:1"  # no socket gets this port by chance
    config = load(["-dev", f"-recursor={address}", "-dns-port=-1"])
    assert host.ask_recursors(config) == {address: "connection refused"}
    assert host.ask_agent_dns(config) == {}


def test_http_address_of_the_agent() -> None:
    assert host.http_address(load(["-dev", "-client=0.0.0.0"])) == "http://127.0.0.1:8500"
    assert host.http_address(load(["-dev", "-client=::1"])) == "http://[::1]:8500"
    assert host.http_address(load(["-dev", "-http-port=-1"])) == ""
