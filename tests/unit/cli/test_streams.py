"""Every command that reads or writes a whole file takes a stream, under each of its names."""

import io
import os
import subprocess
import tarfile
import threading

import pytest

from rostra.cli import streams
from rostra.runtime.storage.recovery_key import RecoveryKey
from tests.support.snapshots import snapshot_of
from tests.support.state.log import FOUNDING, Log

SNAPSHOT = "/v1/snapshot"
pytestmark = pytest.mark.slow


@pytest.fixture
def data(agent):
    log = Log()
    log.do(FOUNDING)
    found = snapshot_of(log.store)
    agent.on("GET", SNAPSHOT, found)
    return found


@pytest.fixture
def run(rostra_process, tmp_path):
    def finished(*words, given=b"", stdout=subprocess.PIPE):
        child = rostra_process(*words, stdin=subprocess.PIPE, stdout=stdout, stderr=subprocess.PIPE, cwd=tmp_path)
        out, err = child.communicate(given, 60)
        return child.returncode, out, err.decode()

    return finished


@pytest.mark.smoke
def test_save_writes_only_the_snapshot_to_standard_output(run, data, tmp_path):
    status, out, err = run("snapshot", "save", "-")

    assert (status, out) == (0, data)
    assert "Saved and verified" in err
    assert not list(tmp_path.iterdir())


def test_link_to_standard_output_is_not_replaced(run, data, tmp_path):
    (tmp_path / "link").symlink_to("/proc/self/fd/1")
    with (tmp_path / "backup.snap").open("wb") as redirected:
        assert run("snapshot", "save", "link", stdout=redirected)[0] == 0

    assert (tmp_path / "link").is_symlink()
    assert (tmp_path / "backup.snap").read_bytes() == data


def test_link_to_a_file_is_no_stream(tmp_path):
    (tmp_path / "old").touch()
    (tmp_path / "link").symlink_to("old")

    assert not streams.is_stream(str(tmp_path / "link"))
    assert not streams.is_stream(str(tmp_path / "1"))


def test_named_pipe_gets_the_snapshot(run, data, tmp_path):
    os.mkfifo(tmp_path / "pipe")
    read = []
    reader = threading.Thread(target=lambda: read.append((tmp_path / "pipe").read_bytes()), daemon=True)
    reader.start()

    assert run("snapshot", "save", "pipe")[0] == 0

    reader.join(60)
    assert read == [data]


def test_incomplete_snapshot_fails_and_writes_nothing(run, agent, data):
    agent.on("GET", SNAPSHOT, data[:-20])

    status, out, err = run("snapshot", "save", "-")

    assert (status, out) == (1, b"")
    assert "damaged" in err


@pytest.mark.parametrize("name", ["-", "/dev/stdin"])
def test_snapshot_is_read_from_a_pipe(run, agent, data, name):
    agent.on("PUT", SNAPSHOT, b"")

    assert run("snapshot", "restore", name, given=data)[:2] == (0, b"Restored snapshot\n")
    assert agent.asked[-1].body == data
    assert run("snapshot", "inspect", name, given=data)[0] == 0


def test_empty_pipe_is_not_called_damaged(run):
    assert "it is empty; check the command that writes to it" in run("snapshot", "inspect", "-")[2]


def test_standard_input_carries_one_file(run, data):
    assert "cannot carry both" in run("snapshot", "verify", "-recovery-key=-", "-", given=data)[2]


def test_endless_stream_is_refused(monkeypatch):
    monkeypatch.setattr(streams, "STREAM_BYTES_MAX", 2 << 20)

    with pytest.raises(OSError, match="more than 2 MiB"):
        streams.open_seekable("/dev/zero")


def test_other_commands_write_only_their_file(run, agent, tmp_path):
    agent.on("GET", "/v1/operator/audit", b'{"a":1}\n{"b":2}\n')
    agent.on("GET", "/v1/operator/recovery-key", {"ID": "", "ClusterID": "cluster"})
    agent.on("PUT", "/v1/operator/recovery-key", {"ID": "new", "ClusterID": "cluster"})
    agent.on("POST", "/v1/acl/login", {"SecretID": "secret"})
    agent.on("GET", "/v1/agent/self", {})

    assert run("audit", "export", "-")[1] == b'{"a":1}\n{"b":2}\n'
    assert RecoveryKey.parse(run("recovery-key", "create", "-")[1].decode()).cluster_id == "cluster"
    assert run("login", "-method=m", "-bearer-token-file=-", "-token-sink-file=-", given=b"jwt")[1] == b"secret"
    with tarfile.open(fileobj=io.BytesIO(run("debug", "-capture=agent", "-output=-")[1])) as archive:
        assert archive.getnames()[-1].endswith("/self.json")
    assert not list(tmp_path.iterdir())


def test_service_definition_is_read_from_a_pipe(run, agent):
    agent.on("PUT", "/v1/agent/service/register", b"")

    for name, text in (("-", b'service { name = "web" }'), ("/dev/stdin", b'{"service": {"name": "web"}}')):
        assert run("services", "register", name, given=text)[:2] == (0, b"Registered service: web\n")


@pytest.mark.parametrize("flag", ["-management-token-file=-", "-recovery-key=/dev/stdout"])
def test_init_mixes_no_secret_file_into_its_output(run, tmp_path, flag):
    status, _, err = run("init", "-config-dir=config", "-data-dir=data", "-bind=127.0.0.1", flag)

    assert status == 1
    assert "cannot be standard output" in err
    assert not (tmp_path / "-").exists()
