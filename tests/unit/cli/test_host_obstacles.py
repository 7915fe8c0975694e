"""Restrictions of a host are named, with a remedy. Each is imitated, because it needs another kernel or Python."""

import errno
import socket
import sys
import uuid
from unittest.mock import Mock

import pytest

from rostra.agent.proxies.envoy.supervision import short_drain
from rostra.cli.firewall import kernel_sockets, migrate_redirect
from rostra.cli.migration.host import migrate_drain, migrate_front
from rostra.runtime.migration.front import Port


@pytest.mark.parametrize("error", [TypeError, ValueError])
@pytest.mark.parametrize("command", ["agent", "server"])
def test_fips_mode_is_named_at_startup(rostra_cli, monkeypatch, command, error):
    monkeypatch.setattr("hashlib.blake2b", Mock(side_effect=error))
    done = rostra_cli(command, "-config-file=/missing")
    assert done.status == 78
    assert "does not support FIPS mode" in done.err


@pytest.mark.parametrize("flag", ["0", "1"])
def test_kernel_in_fips_mode_is_refused_although_python_has_blake2(rostra_cli, monkeypatch, tmp_path, flag):
    (tmp_path / "fips_enabled").write_text(f"{flag}\n")
    monkeypatch.setattr("rostra.cli.main.FIPS_FLAG", str(tmp_path / "fips_enabled"))
    done = rostra_cli("agent", "-config-file=/missing")
    assert ("fips_enabled is 1. Rostra does not support FIPS mode" in done.err) == (flag == "1")


@pytest.mark.parametrize(("scope", "remedy"), [(1, "SystemCallFilter"), (2, "ptrace_scope is 2")])
def test_yama_is_named_if_it_forbids_resets(monkeypatch, tmp_path, scope, remedy):
    (tmp_path / "scope").write_text(f"{scope}\n")
    monkeypatch.setattr(short_drain, "PTRACE_SCOPE", tmp_path / "scope")
    assert remedy in short_drain.short_drain_of("Operation not permitted").remedy


def test_keeper_of_a_host_without_systemd_gets_its_own_session_and_the_listener(monkeypatch):
    keeper = """
import os, socket
listener = socket.socket(fileno=0)
listener.settimeout(60)
listener.accept()[0].send(b"%d" % (os.getsid(0) == os.getpid()))
"""
    monkeypatch.setattr(migrate_redirect, "_PROGRAM", (sys.executable, "-c", keeper))
    monkeypatch.setattr(migrate_redirect, "KEEPER_SOCKET", f"\0{uuid.uuid4()}")
    monkeypatch.setattr(migrate_redirect, "run", Mock())
    migrate_redirect._redirect_with_process([Port("http", "127.0.0.1", 8500, 28500)])
    with socket.socket(socket.AF_UNIX) as client:
        client.connect(migrate_redirect.KEEPER_SOCKET)
        assert client.recv(1) == b"1"


def test_front_changes_nothing_if_the_kernel_cannot_close_connections(rostra_cli, agent, monkeypatch):
    agent.on("GET", "/v1/agent/migration", {"Attached": True, "Redirected": False})
    monkeypatch.setattr(kernel_sockets, "_request", Mock(side_effect=OSError(errno.EOPNOTSUPP, "")))
    monkeypatch.setattr(migrate_drain, "direct_connections", lambda _: [["127.0.0.1:8500", "127.0.0.1:40000"]])
    monkeypatch.setattr(migrate_front, "consul_settings", Mock())
    monkeypatch.setattr(migrate_front, "listeners_of", lambda _: [("http", "127.0.0.1", 8500)])
    monkeypatch.setattr(migrate_redirect, "require_tools", Mock())
    monkeypatch.setattr(migrate_redirect, "redirect", redirect := Mock())
    done = rostra_cli("migrate", "front", f"-from={agent.address}")
    assert "CONFIG_INET_DIAG_DESTROY" in done.err
    assert "127.0.0.1:40000" in done.err
    redirect.assert_not_called()
