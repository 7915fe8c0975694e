"""A signal that stops a command leaves no partial file."""

import signal
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler
from pathlib import Path
from socketserver import ThreadingUnixStreamServer
from typing import Any

import pytest

pytestmark = pytest.mark.slow


@pytest.fixture
def stalled(tmp_path: Path) -> Iterator[threading.Event]:
    """Serve an agent whose downloads never end. Yield an event that is set when one has begun."""
    began = threading.Event()

    class Stalling(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            if "snapshot" not in self.path and "audit" not in self.path:
                self.wfile.write(b"HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: 2\r\n\r\n{}")
                return
            began.set()
            self.rfile.read()

    with ThreadingUnixStreamServer(str(tmp_path / "socket"), Stalling) as server:
        server.daemon_threads = True
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        yield began
        server.shutdown()


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGHUP])
@pytest.mark.parametrize("command", ["snapshot save {}", "audit export {}", "debug -state -capture=logs -output={}"])
def test_stopped_download_leaves_no_file(
    rostra_process: Any, stalled: threading.Event, tmp_path: Path, command: str, number: int
) -> None:
    directory = tmp_path / "saved"
    directory.mkdir()
    process = rostra_process(
        *command.format(directory / "a").split(), env={"CONSUL_HTTP_ADDR": f"unix://{tmp_path}/socket"}
    )
    assert stalled.wait(30)
    assert any(path.is_file() for path in directory.rglob("*"))

    process.send_signal(number)

    assert process.wait(30) == -number
    assert not any(path.is_file() for path in directory.rglob("*"))
