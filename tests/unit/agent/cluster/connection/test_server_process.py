"""An agent attached to a separately managed server process, which may restart at another address."""

import socket
import uuid
from pathlib import Path

from rostra.agent.cluster.connection.server_process import ServerProcess


def test_server_process_is_found_after_restarting_elsewhere(tmp_path: Path) -> None:
    (tmp_path / "server").mkdir()
    (tmp_path / "node-id").write_text(f"{uuid.uuid4()}\n")
    noted = tmp_path / "server" / "socket"
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind(str(tmp_path / "first.sock"))
        listener.listen()
        noted.write_text(str(tmp_path / "first.sock"))
        process = ServerProcess({"data_dir": str(tmp_path)})
        process.begin()
    assert process.attached
    assert process.socket_path == str(tmp_path / "first.sock")
    noted.write_text(str(tmp_path / "second.sock"))
    assert process.socket_path == str(tmp_path / "second.sock")
    noted.unlink()
    assert process.socket_path == str(tmp_path / "first.sock")
