"""The agent's files: durable together, whole, and never in the way of others."""

import asyncio
import errno
import os
import threading
from concurrent.futures import wait
from pathlib import Path

import pytest

from rostra.agent.registration import wal
from rostra.agent.registration.local_files import STATES, Files
from rostra.wire.errors import Internal


async def test_what_is_saved_while_the_disk_is_busy_is_synced_together(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    files = Files(tmp_path)
    opened = []
    run = files._run

    async def counted(work: object, *args: object) -> object:
        opened.append(len(args[0]) if args and isinstance(args[0], dict) else 0)
        return await run(work, *args)

    monkeypatch.setattr(files, "_run", counted)
    await asyncio.gather(*(files.save("services", f"s{i}", {"n": i}) for i in range(50)))
    assert sum(opened) == 50
    assert len(opened) <= 2
    assert sorted(kept["n"] for kept in await files.load("services")) == list(range(50))
    await files.close()


async def test_last_saved_value_wins(tmp_path: Path) -> None:
    files = Files(tmp_path)
    await asyncio.gather(*(files.save("services", "one", {"n": i}) for i in range(20)))
    assert await files.load("services") == [{"n": 19}]
    await asyncio.gather(files.save("services", "one", {"n": 20}), files.remove(("services", "one")))
    assert await files.load("services") == []
    await files.close()


async def test_a_file_that_cannot_be_written_fails_alone(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    files = Files(tmp_path)
    write = os.write
    await files.save("services", "first", {})

    def full(fd: int, data: bytes) -> int:
        if len(data) > 100 and os.readlink(f"/proc/self/fd/{fd}").endswith(".tmp"):
            raise OSError(errno.ENOSPC, "No space left on device")
        return write(fd, data)

    monkeypatch.setattr(os, "write", full)
    outcomes = await asyncio.gather(
        files.save("services", "large", {"x": "y" * 200}), files.save("services", "small", {}), return_exceptions=True
    )
    assert isinstance(outcomes[0], Internal)
    assert "No space left on device" in outcomes[0].message
    assert outcomes[1] is None
    assert len(await files.load("services")) == 2
    await files.close()


async def test_after_a_reboot_the_state_of_a_check_is_the_last_one(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(wal, "this_boot", lambda: "one")
    files = Files(tmp_path)
    for status in ("passing", "critical"):
        await files.save("checks", "c", {})
        files.save_soon("c", {"status": status})
        await files.load(STATES)  # it is written by then
        if status == "passing":
            await files.remove(("checks", "c"), (STATES, "c"))
    monkeypatch.setattr(wal, "this_boot", lambda: "two")
    again = Files(tmp_path)
    assert await again.load(STATES) == [{"status": "critical"}]
    await files.close()
    await again.close()


async def test_hung_disk_does_not_block_shutdown(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    files = Files(tmp_path)
    goes_on = threading.Event()
    await files.save("services", "one", {})
    monkeypatch.setattr(os, "fsync", lambda fd: goes_on.wait(60))
    try:
        await files.close()
        assert not goes_on.is_set()
    finally:
        goes_on.set()


async def test_state_saved_during_write_is_kept(tmp_path: Path) -> None:
    files = Files(tmp_path)
    goes_on = threading.Event()
    assert files._thread is not None
    thread = files._thread
    thread.submit(goes_on.wait, 30)
    files.save_soon("c", {"status": "critical"})

    class Overtaken(dict[str, bytes]):
        """The thread gets its turn at the worst moment."""

        def __setitem__(self, path: str, data: bytes) -> None:
            goes_on.set()
            wait([thread.submit(int)], 0.2)
            super().__setitem__(path, data)

    files._soon = Overtaken(files._soon)
    files.save_soon("c", {"status": "passing"})
    assert await files.load(STATES) == [{"status": "passing"}]
    await files.close()


async def test_change_after_close_says_that_the_agent_is_stopping(tmp_path: Path) -> None:
    files = Files(tmp_path)
    await files.close()
    files.save_soon("check", {})
    with pytest.raises(Internal, match=r"^The agent is stopping") as refused:
        await files.remove((STATES, "check"))
    assert str(tmp_path) not in refused.value.message
