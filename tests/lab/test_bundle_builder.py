"""The bundle's builder renews its locks, and refuses files that are not the locked ones or would not load on a host."""

import json
import os
import re
import shutil
import subprocess
from pathlib import Path

import pytest

from tests.lab import hosts
from tests.support.lab.builds import locked
from tests.support.processes import REPO

pytestmark = [pytest.mark.lab, pytest.mark.long, pytest.mark.timeout(1800)]


@pytest.fixture(scope="module", autouse=True)
def tools() -> None:
    with locked(REPO / "build/packages"):
        hosts.run("make", "-s", "-C", str(REPO), "bundle-tools")


@pytest.fixture
def builder(tmp_path: Path) -> Path:
    """Return a copy of deploy/packages, with the other files that it reads."""
    for name in ("constraints.txt", "pyproject.toml", ".python-version", "agent/proxies/xds/pinned.py"):
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(REPO / name, tmp_path / name)
    return shutil.copytree(REPO / "deploy/packages", tmp_path / "deploy/packages")


def execute(builder: Path, code: str) -> subprocess.CompletedProcess[str]:
    command = [REPO / "build/venv/bin/python", "-c", f"import bundle, elf, interpreter, locks, pathlib; {code}"]
    environment = os.environ | {"ROSTRA_BUILD_CACHE": ""}
    return subprocess.run(command, cwd=builder, env=environment, capture_output=True, text=True)


def refusal(builder: Path, code: str) -> str:
    done = execute(builder, code)
    assert done.returncode == 1, done.stderr
    assert "Traceback" not in done.stderr
    return done.stderr


def falsify_checksums(file: Path) -> None:
    file.write_text(re.sub(r"\b[0-9a-f]{64}\b", "1" * 64, file.read_text()))


def test_revision_rises_only_if_a_lock_changes(builder: Path) -> None:
    revision, lock = builder / "locks/revision", builder / "locks/python-x86_64.json"
    before = int(revision.read_text())
    falsify_checksums(lock)

    for message in (f"Revision {before + 1} renews python-x86_64.json", "The locks are up to date"):
        assert message in execute(builder, "locks.main()").stderr
        assert int(revision.read_text()) == before + 1
    assert "1" * 64 not in lock.read_text()


def test_failed_renewal_changes_no_lock(builder: Path, tmp_path: Path) -> None:
    falsify_checksums(builder / "locks/python-x86_64.json")
    before = {file: file.read_text() for file in (builder / "locks").iterdir()}
    with (tmp_path / "constraints.txt").open("a") as constraints:
        constraints.write("boto3<1\n")

    assert "cannot lock the wheels of 'aws'" in refusal(builder, "locks.main()")
    assert {file: file.read_text() for file in before} == before


def test_renewal_does_not_go_back_to_an_older_library(builder: Path) -> None:
    lock = builder / "locks/python-aarch64.json"
    newer = [one | {"version": "99.0"} if one["name"] == "openssl" else one for one in json.loads(lock.read_text())]
    lock.write_text(json.dumps(newer))

    assert "has openssl 99.0, but the channel offers only" in refusal(builder, "locks.main()")
    lock.unlink()
    assert "renews" in execute(builder, "locks.main()").stderr


@pytest.mark.parametrize(
    ("lock", "code"),
    [("python-x86_64.json", "interpreter.tree('x86_64')"), ("container.txt", "bundle.addon('container')")],
)
def test_download_with_another_checksum_is_refused_also_from_the_cache(lock: str, code: str, builder: Path) -> None:
    assert execute(builder, code).returncode == 0
    falsify_checksums(builder / "locks" / lock)

    message = refusal(builder, code)

    assert lock in message
    assert "mismatch" in message.lower()


def test_envoy_is_bundled_only_with_its_pinned_checksum(builder: Path, tmp_path: Path) -> None:
    pinned = tmp_path / "agent/proxies/xds/pinned.py"
    falsify_checksums(pinned)
    assert "is pinned to" in refusal(builder, "bundle.addon('envoy')")

    pinned.write_text(pinned.read_text() + "SHA256 = {}\n")
    assert "has no SHA-256" in refusal(builder, "bundle.addon('envoy')")


def test_library_that_a_host_could_not_load_safely_is_refused(builder: Path, tmp_path: Path) -> None:
    root = tmp_path / "root"
    root.mkdir()
    source = "extern int gettid(void); int f(void) { return gettid(); }"  # since glibc 2.30
    compile_library = "gcc", "-shared", "-fPIC", "-x", "c", "-", "-Wl,--no-as-needed", "-o"
    hosts.run(*compile_library, str(tmp_path / "libother.so"), stdin=source)
    hosts.run(*compile_library, str(root / "a.so"), f"-L{tmp_path}", "-lother", "-Wl,-rpath,/tmp/lib", stdin=source)

    message = refusal(
        builder, f"root = pathlib.Path({json.dumps(str(root))}); elf.check(root, root.iterdir(), 'riscv', '2.28')"
    )

    for problem in ("in '/tmp/lib', outside the bundle", "a.so is for", "needs glibc 2.30", "needs libother.so"):
        assert problem in message
