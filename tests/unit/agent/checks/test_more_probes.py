"""Checks over HTTP/2 and UDP against real servers, and of units of systemd."""

import os
import socket
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

from rostra.agent.checks import http, http2, os_service, tcp, udp
from rostra.agent.checks.spec import CheckSpec
from rostra.runtime.network.targets import Targets
from tests.support.ports import kept_port
from tests.support.resolver import fake_resolver


def spec(**fields: Any) -> CheckSpec:
    return CheckSpec(id="c", name="c", **{"type": "grpc", "timeout_s": 20.0, **fields})


@pytest.mark.parametrize(
    ("probe", "field"),
    [(tcp.run, "tcp"), (udp.run, "udp"), (http.run, "http"), (http2.ping, "h2ping"), (http2.grpc, "grpc")],
)
async def test_output_names_a_silent_lookup(probe: Any, field: str) -> None:
    target = "http://db.silent/" if field == "http" else "db.silent:1"
    with fake_resolver():
        result = await probe(spec(type=field, timeout_s=0.05, h2ping_use_tls=False, **{field: target}))
    assert result.status == "critical"
    assert "lookup db.silent: i/o timeout" in result.output


@pytest.fixture(scope="module")
def health() -> Iterator[str]:
    """The address of a real gRPC server, on which `web` serves and `db` does not."""
    grpc = pytest.importorskip("grpc", reason="grpcio-health-checking is not installed (pip install -e .[lab])")
    from grpc_health.v1 import health, health_pb2, health_pb2_grpc

    server = grpc.server(ThreadPoolExecutor(2))
    servicer = health.HealthServicer()
    health_pb2_grpc.add_HealthServicer_to_server(servicer, server)
    servicer.set("", health_pb2.HealthCheckResponse.SERVING)
    servicer.set("web", health_pb2.HealthCheckResponse.SERVING)
    servicer.set("db", health_pb2.HealthCheckResponse.NOT_SERVING)
    port = server.add_insecure_port("127.0.0.1:0")
    server.start()
    yield f"127.0.0.1:{port}"
    server.stop(None).wait()


@pytest.mark.parametrize(
    ("service", "status", "said"),
    [
        ("", "passing", "success"),
        ("/web", "passing", "success"),
        ("/db", "critical", "serving status: NOT_SERVING"),
        ("/none", "critical", "code = 5"),
    ],
)
async def test_grpc_check_passes_while_serving(health: str, service: str, status: str, said: str) -> None:
    result = await http2.grpc(spec(grpc=health + service))
    assert result.status == status, result
    assert said in result.output, result


async def test_h2ping_passes_with_http2_server(health: str) -> None:
    assert (await http2.ping(spec(h2ping=health, h2ping_use_tls=False))).status == "passing"
    over_tls = await http2.ping(spec(h2ping=health))
    assert over_tls.status == "critical", over_tls
    assert "tls" in over_tls.output, over_tls


@pytest.mark.parametrize(
    "answer", [b"HTTP/1.1 400 Bad Request\r\n\r\n", b"", b"\0" * 100_000], ids=["http", "end", "flood"]
)
async def test_other_protocol_is_critical_with_reason(answer: bytes) -> None:
    listener = socket.create_server(("127.0.0.1", 0))

    def serve() -> None:
        for _ in range(2):
            line, _ = listener.accept()
            with line:
                line.recv(100)
                line.sendall(answer)

    thread = threading.Thread(target=serve)
    thread.start()
    address = f"127.0.0.1:{listener.getsockname()[1]}"
    for result in (await http2.grpc(spec(grpc=address)), await http2.ping(spec(h2ping=address, h2ping_use_tls=False))):
        assert result.status == "critical"
        assert 0 < len(result.output) < 1000
    thread.join()
    listener.close()


async def test_closed_or_forbidden_target_is_critical() -> None:
    closed = f"127.0.0.1:{kept_port()}"
    assert "connection refused" in (await http2.grpc(spec(grpc=closed))).output
    assert "connection refused" in (await udp.run(spec(udp=closed))).output
    targets = Targets(["10.0.0.0/8"])
    for result in (await http2.grpc(spec(grpc=closed), targets), await udp.run(spec(udp=closed), targets)):
        assert result.status == "critical", result
        assert "check_targets" in result.output, result


@pytest.mark.parametrize("host", ["127.0.0.1", "localhost"])  # which may be ::1 first, where nobody listens
async def test_udp_check_passes_without_response(host: str) -> None:
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as line:
        line.bind(("127.0.0.1", 0))
        result = await udp.run(spec(udp=f"{host}:{line.getsockname()[1]}", timeout_s=0.1))
        assert result.status == "passing"
        assert line.recv(100) == b"rostra"


async def test_os_service_passes_while_unit_is_active(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """This host may have no systemd: a program says what `systemctl` does, see its manual."""
    program = tmp_path / "systemctl"
    program.write_text(
        '#!/bin/sh\n[ "$1 $2" = "is-active web.service" ] && echo active && exit 0\necho inactive; exit 3\n'
    )
    program.chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    assert (await os_service.run(spec(os_service="web.service"))).status == "passing"
    assert "inactive" in (await os_service.run(spec(os_service="db.service"))).output
    for name in ("-H evil", "a b", ""):
        assert "not a valid service name" in (await os_service.run(spec(os_service=name))).output
