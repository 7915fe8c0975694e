"""The test traffic of `rostra mesh check` goes only to proxies of this host."""

import socket
from pathlib import Path
from typing import Any

import pytest

from rostra.cli.commands.service_mesh import mesh_probes
from rostra.cli.commands.service_mesh.mesh_probes import Listener, Request
from rostra.cli.diagnosis import FAIL, OK, SKIP

#: Reserved for documentation. The tests only try to bind it.
FOREIGN = "192.0.2.7"


@pytest.mark.parametrize(
    ("address", "expected"), [("http://127.0.0.1:1", True), ("unix:///a.sock", True), (f"https://{FOREIGN}:1", False)]
)
def test_an_agent_on_another_host_is_recognized(address: str, expected: bool) -> None:
    assert mesh_probes.is_on_this_host(address) is expected


def test_nothing_is_sent_to_an_address_of_another_host(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(socket, "create_connection", lambda *_: pytest.fail("it connected"))
    with socket.create_server(("127.0.0.1", 0)) as server:
        at = Listener(FOREIGN, server.getsockname()[1])
        assert mesh_probes.send("x", at, Request("/"), "api").status == FAIL
        assert mesh_probes.send("x", at._replace(is_supervised=False), Request("/"), "api").status == SKIP


def test_nothing_is_sent_to_the_unix_socket_of_another_program(tmp_path: Path) -> None:
    with socket.create_server(str(tmp_path / "s"), family=socket.AF_UNIX) as server:
        result = mesh_probes.send("x", Listener(path=str(tmp_path / "s")), Request("/"), "api")
        with server.accept()[0] as connection:
            assert connection.recv(1) == b""
    assert result.status == FAIL
    assert "not by the proxy" in result.found


@pytest.mark.parametrize(("connect_timeout_s", "expected"), [(0.01, OK), (0.1, SKIP), (60, SKIP)])
def test_a_silent_connection_passes_only_after_the_connect_timeout(
    connect_timeout_s: float, expected: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(mesh_probes, "SILENCE_S", 0.2)
    with socket.create_server(("127.0.0.1", 0)) as server:
        at = Listener(*server.getsockname(), is_supervised=False)
        assert mesh_probes.send("x", at, Request(connect_timeout_s=connect_timeout_s), "db").status == expected


@pytest.mark.parametrize("path", ["health", "/a b", "/a\r\nHost: x", "/" + "x" * 2048])
def test_an_invalid_path_is_refused_before_any_request(rostra_cli: Any, agent: Any, path: str) -> None:
    done = rostra_cli("mesh", "check", f"-path={path}", "web")
    assert done.status == 1
    assert "-path must start with /" in done.err
    assert agent.asked == []
