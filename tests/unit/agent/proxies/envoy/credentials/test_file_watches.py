"""The agent reads Envoy's files with Envoy's permissions, and survives whatever is at their paths."""

import asyncio
import json
import os
import tempfile
import threading
from collections.abc import AsyncIterator, Iterator
from pathlib import Path

import pytest

from rostra.agent.envoy import file_reader
from rostra.agent.proxies.envoy.credentials import file_watches
from rostra.agent.proxies.envoy.credentials.file_watches import CA, JWKS, PAIR, FileWatch, FileWatches, Source, checked
from rostra.agent.proxies.xds.program import user_ids
from rostra.runtime.concurrency.tasks import Tasks
from tests.support.certificates import write_self_signed
from tests.support.waiting import eventually


@pytest.fixture
def files() -> Iterator[Path]:
    with tempfile.TemporaryDirectory() as name:
        directory = Path(name)
        write_self_signed(directory / "cert", directory / "key", "a", "a.example", "127.0.0.1")
        for one in (directory, *directory.iterdir()):
            one.chmod(0o755)
        yield directory


@pytest.fixture
async def watches(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[FileWatches]:
    monkeypatch.setattr(file_watches, "POLL_S", 0.01)
    monkeypatch.setattr(file_watches, "READ_S", 60)
    tasks = Tasks("test")
    yield FileWatches(tasks, lambda: tmp_path)
    await tasks.stop()


async def watching(watches: FileWatches, files: Path, may_send: bool = True) -> FileWatch:
    watch = watches.watch(Source(PAIR, (f"{files}/cert", f"{files}/key"), may_send))
    await watch.is_ready.wait()
    return watch


def test_chain_that_is_cut_inside_any_certificate_is_refused(files: Path) -> None:
    one = (files / "cert").read_bytes()
    for size in {*range(2 * len(one) - 1)} - {len(one) - 1, len(one)}:
        with pytest.raises(ValueError, match="PEM format"):
            checked(CA, ["ca"], [(one * 2)[:size]])


def test_combined_file_with_comments_is_split(files: Path) -> None:
    pair = (files / "cert").read_text(), (files / "key").read_text()
    both = f"\ufeff{pair[1]}# Zürich\n=====\n{pair[0]}".replace("\n", "\r\n").encode()
    assert tuple(one.replace("\r", "") for one in checked(PAIR, ["a", "a"], [both, both])) == pair


@pytest.mark.parametrize("content", [b"", b"[]", b"{}", b'{"keys": []}', b'{"keys": [{'])
def test_incomplete_key_set_is_refused(content: bytes) -> None:
    with pytest.raises(ValueError, match="Key Set"):
        checked(JWKS, ["keys"], [content])


def test_only_regular_files_of_limited_size_are_read(files: Path) -> None:
    os.mkfifo(files / "fifo")
    os.truncate(files / "cert", file_reader.BYTES_MAX + 1)
    for path in (files, files / "fifo", files / "cert", os.devnull):
        with pytest.raises(file_reader.Unsafe, match=r"not a regular file|larger than 4 MiB"):
            file_reader.read_as(*user_ids(), str(path))


async def test_key_that_envoy_may_not_read_is_not_sent(watches: FileWatches, files: Path) -> None:
    (files / "key").chmod(0o040)
    assert not (await watching(watches, files)).version.texts


async def test_envoy_started_by_hand_gets_no_content(watches: FileWatches, files: Path) -> None:
    assert (await watching(watches, files)).version.texts
    assert not (await watching(watches, files, may_send=False)).version.texts


async def test_hung_file_system_is_reported(watches: FileWatches, files: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    responds = threading.Event()
    monkeypatch.setattr(file_watches, "_stamp", lambda _: str(responds.wait(60)))
    monkeypatch.setattr(file_watches, "READ_S", 0.01)
    watch = await watching(watches, files)
    assert "takes more than" in watch.problem
    changed = asyncio.Event()
    watch.users.add(changed.set)
    monkeypatch.setattr(file_watches, "READ_S", 60)
    responds.set()
    await changed.wait()
    assert not watch.problem
    assert watch.version.expires


async def test_hung_disk_does_not_delay_the_next_certificate(
    watches: FileWatches, files: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    disk_works = threading.Event()
    monkeypatch.setattr(os, "fsync", lambda _fd: disk_works.wait(120))
    watch = await watching(watches, files)
    try:
        for name in "bc":
            watch.answered(watch.version, "")
            write_self_signed(files / "cert", files / "key", name, f"{name}.example", "127.0.0.1")
            await eventually(lambda: watch.version.texts[0] == (files / "cert").read_text())
        watch.answered(watch.version, "")
    finally:
        disk_works.set()
    stored = watch.stored_at
    await eventually(lambda: stored.exists() and tuple(json.loads(stored.read_text())) == watch.version.texts)
