"""The Docker check against a real engine: podman, which answers Docker's API."""

import os
import shutil
import socket
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import pytest

from rostra.agent.checks import docker
from rostra.agent.checks.spec import CheckSpec
from tests.support.processes import eventually

LACKING = [name for name in ("podman", "crun", "busybox", "unshare") if not shutil.which(name)]
pytestmark = [
    pytest.mark.slow,
    pytest.mark.e2e,
    pytest.mark.skipif(os.geteuid() != 0, reason="needs root"),
    pytest.mark.skipif(bool(LACKING), reason=f"needs {', '.join(LACKING)}"),
]
#: crun knows nothing but cgroups of version 2, which some machines have beside the others.
BEGIN = """
mount --make-rprivate /
[ ! -d /sys/fs/cgroup/unified ] || mount --bind /sys/fs/cgroup/unified /sys/fs/cgroup
podman="podman --root $1/store --runroot $1/run --storage-driver vfs --cgroup-manager cgroupfs --events-backend file"
$podman run -d --name web --network none --cgroups disabled --ulimit nofile=512:512 --ulimit nproc=512:512 \\
  --rootfs "$1/tree" /bin/sleep 600
exec $podman system service -t 0 "unix://$1/engine"
"""


def _answers(path: str) -> bool:
    with socket.socket(socket.AF_UNIX) as line:
        line.connect(path)
        line.sendall(b"GET /_ping HTTP/1.0\r\n\r\n")
        return line.recv(64).startswith(b"HTTP/1.0 200")


@pytest.fixture(scope="module")
def engine() -> Iterator[str]:
    """Its socket. It has a container `web`."""
    with tempfile.TemporaryDirectory(prefix="rostra-docker-") as name:
        place = Path(name)
        for each in ("bin", "proc", "sys", "dev", "tmp", "etc"):
            (place / "tree" / each).mkdir(parents=True)
        shutil.copy(str(shutil.which("busybox")), place / "tree/bin/busybox")
        for program in ("sh", "sleep"):
            (place / "tree/bin" / program).symlink_to("busybox")
        service = subprocess.Popen(
            ["unshare", "--mount", "--pid", "--fork", "--kill-child", "sh", "-c", BEGIN, "sh", name]
        )
        try:
            eventually("the engine answers", lambda: _answers(f"{place}/engine"), 30)
            yield f"{place}/engine"
        finally:
            service.kill()
            service.wait()
            with suppress(OSError):
                (place / "engine").unlink()


async def check(container: str, *args: str, timeout_s: float = 20.0) -> tuple[str, str]:
    spec = CheckSpec("c", "c", "docker", docker_container_id=container, args=args, timeout_s=timeout_s)
    return await docker.run(spec)


async def test_check_reports_the_result_of_a_program_in_a_container(
    engine: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("DOCKER_HOST", f"unix://{engine}")
    assert await check("web", "/bin/sh", "-c", "echo fine; echo all of it") == ("passing", "fine\nall of it\n")
    assert await check("web", "/bin/sh", "-c", "echo so so >&2; exit 1") == ("warning", "so so\n")
    assert await check("web", "/bin/sh", "-c", "exit 3") == ("critical", "")
    assert await check("web", "/bin/sleep", "60", timeout_s=0.5) == ("critical", "Timed out (500ms) running check")
    status, output = await check("gone", "/bin/sh")
    assert status == "critical"
    assert "404" in output
    assert "gone" in output


async def test_an_engine_that_cannot_be_reached_is_named(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setenv("DOCKER_HOST", f"unix://{tmp_path}/none")
    said = f"cannot reach the Docker engine at {tmp_path}/none: No such file or directory"
    assert await check("web", "/bin/true") == ("critical", said)
    monkeypatch.setenv("DOCKER_HOST", "tcp://10.0.0.1:2375")
    assert "only unix:// is supported" in (await check("web", "/bin/true"))[1]
