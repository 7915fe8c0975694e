"""`rostra lock` as processes against an HTTP API over a plain store."""

import asyncio
import os
import re
import signal
import subprocess
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from rostra.cli.jobs.mutex import LOCK_FLAGS, SEMAPHORE_FLAGS
from rostra.server.state.key_value.kv import DeleteKey, ListKeys, SetKey
from rostra.server.state.key_value.lock import CloseAllLocks, OpenLocks
from rostra.server.state.key_value.session import CreateSession, DestroySession, Sessions
from rostra.server.state.membership.cluster import RaiseLevel
from rostra.wire.feature_level import LEVEL
from tests.support.api.server import Api, make_api

HOLD = "echo up; cat"  # until its stdin is closed
WAITS = b"Attempting lock acquisition\n"


class Locks:
    def __init__(self, api: Api, start: Any) -> None:
        self.api = api
        self._start = start
        self.processes: list[subprocess.Popen[bytes]] = []

    def start(self, *words: str, stdin: int = subprocess.PIPE) -> subprocess.Popen[bytes]:
        """`rostra lock` with these words."""
        options: Any = {"stdin": stdin, "stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
        options["env"] = {"CONSUL_HTTP_ADDR": f"{self.api.host}:{self.api.port}", "PATH": os.environ["PATH"]}
        self.processes.append(self._start("lock", *words, **options))
        return self.processes[-1]

    async def started(self, *words: str, until: bytes = b"up\n") -> subprocess.Popen[bytes]:
        """One that has said that."""
        process = self.start("-pass-stdin", *words)
        assert process.stdout is not None
        while (line := await asyncio.to_thread(process.stdout.readline)) != until:
            assert line, "it has ended"
        return process

    async def ended(self, process: subprocess.Popen[bytes]) -> tuple[int, str, str]:
        """(status, stdout, stderr), once its stdin is closed."""
        out, err = await asyncio.to_thread(process.communicate)
        return process.returncode, out.decode(), err.decode()

    async def run(self, *words: str) -> tuple[int, str, str]:
        return await self.ended(self.start(*words))

    def rows(self) -> dict[Any, Any]:
        return dict(self.api.servers.store.evaluate(ListKeys("")).rows())

    def sessions(self) -> list[str]:
        return [row.id for _, row in self.api.servers.store.evaluate(Sessions()).rows()]


@pytest.fixture
async def locks(request: pytest.FixtureRequest, rostra_process: Any) -> AsyncIterator[Locks]:
    api = await make_api()
    api.servers.apply(RaiseLevel(getattr(request, "param", LEVEL)))
    locks = Locks(api, rostra_process)
    yield locks
    for process in locks.processes:
        process.kill()
        await asyncio.to_thread(process.communicate)
    await api.server.close(0.1)
    await api.agent.results.close()


async def test_a_program_runs_while_the_lock_is_held_and_nothing_is_left_behind(locks: Locks) -> None:
    status, out, err = await locks.run("-verbose", "/x/", "echo $CONSUL_LOCK_HELD", "$ROSTRA_LOCK_INDEX")
    said = out.splitlines()
    assert status == 0
    assert err == ""
    assert said[0] == "Setting up lock at path: x/.lock"
    assert said[4:] == ["Child terminated, releasing lock", "Cleanup succeeded"]
    held, index = said[3].split()
    assert held == "true"
    assert int(index) > 1
    assert locks.rows() == {}
    assert locks.sessions() == []


async def test_the_next_one_waits_for_the_lock_and_has_a_higher_index(locks: Locks) -> None:
    first = await locks.started("x", "echo up; cat; echo $ROSTRA_LOCK_INDEX")
    assert locks.rows()["x/.lock"].flags == LOCK_FLAGS
    second = await locks.started("-verbose", "x", "echo $ROSTRA_LOCK_INDEX", until=WAITS)
    assert len(locks.sessions()) == 2
    _, before, _ = await locks.ended(first)
    _, after, _ = await locks.ended(second)
    assert int(before) < int(after.splitlines()[1])


async def test_timeout_leaves_no_session(locks: Locks) -> None:
    await locks.started("x", HOLD)
    holder = locks.sessions()
    failure = (1, "", "Shutdown triggered or timeout during lock acquisition\n")
    assert await locks.run("-try=50ms", "x", "echo", "never") == failure
    waiting = await locks.started("-verbose", "x", "echo", "never", until=WAITS)
    waiting.send_signal(signal.SIGTERM)
    assert await locks.ended(waiting) == failure
    assert locks.sessions() == holder


async def test_lost_lock_terminates_the_process_group(locks: Locks) -> None:
    process = await locks.started("-child-exit-code=false", "x", "(sleep 30; echo late) & echo up; cat; echo late")
    locks.api.servers.apply(DestroySession(*locks.sessions()))
    status = await asyncio.to_thread(process.wait)
    assert status == 2
    _, out, err = await locks.ended(process)
    assert out == ""
    assert "Lock lost (this session no longer holds it), terminating the child" in err


async def test_lost_lock_terminates_a_pipeline_that_was_started_on_a_terminal(locks: Locks) -> None:
    terminal = os.openpty()
    try:
        process = locks.start("x", "(sleep 20 & echo up; wait; echo late) | cat", stdin=terminal[1])
        assert await asyncio.to_thread(process.stdout.readline) == b"up\n"
        locks.api.servers.apply(DestroySession(*locks.sessions()))
        _, out, _ = await locks.ended(process)
        assert out == ""
    finally:
        for descriptor in terminal:
            os.close(descriptor)


async def test_lock_is_lost_after_too_long_without_a_leader(locks: Locks) -> None:
    process = await locks.started("-monitor-retry=0", "x", HOLD)
    locks.api.servers.disconnect()
    locks.api.servers.apply(SetKey("x/.lock", b"whoever waits for a change asks again"))
    assert await asyncio.to_thread(process.wait) == 1  # it could not be released
    _, _, err = await locks.ended(process)
    assert err.startswith("Lock lost (Unexpected response code: 500 (No cluster leader")


async def test_stop_signal_terminates_the_program_and_releases_the_lock(locks: Locks) -> None:
    process = await locks.started("x", "trap 'echo bye; exit 0' TERM; echo up; read line")
    process.send_signal(signal.SIGTERM)
    await asyncio.to_thread(process.wait)
    assert await locks.ended(process) == (0, "bye\n", "Shutdown triggered, terminating the child\n")
    assert locks.rows() == {}
    assert locks.sessions() == []


@pytest.mark.slow
@pytest.mark.parametrize(
    ("number", "words", "status"),
    [
        (signal.SIGTERM, ("x", "echo up; read line"), 0),
        (signal.SIGTERM, ("x", "trap 'exit 1' TERM; echo up; read line"), 2),
        (signal.SIGTERM, ("-child-exit-code", "x", "echo up; read line"), 2),
        (signal.SIGINT, ("x", "echo up; read line"), 2),
    ],
)
async def test_status_after_a_stop_signal(locks: Locks, number: int, words: tuple[str, ...], status: int) -> None:
    process = await locks.started(*words)
    process.send_signal(number)
    assert await asyncio.to_thread(process.wait) == status


@pytest.mark.slow
@pytest.mark.parametrize(
    ("words", "status", "err"),
    [
        (("x", "exit 3"), 2, "Error running handler: exit status 3"),
        (("-child-exit-code=false", "x", "exit 3"), 0, "Error running handler: exit status 3"),
        (("-child-exit-code", "x", "exit 3"), 2, "Error running handler: exit status 3"),
        (("-child-exit-code", "-shell=false", "x", "no-such"), 2, "Error starting handler: no-such: No such file"),
        (("x",), 1, "Key prefix and child command must be specified"),
        (("-n=0", "x", "true"), 1, "Lock holder limit must be positive"),
        (("-timeout=-1s", "x", "true"), 1, 'rostra lock: invalid value "-1s" for flag -timeout: it must be 0 or more'),
        (("-timeout=soon", "x", "true"), 1, 'rostra lock: invalid value "soon" for flag -timeout'),
        (("taken", "true"), 1, "Lock acquisition failed: taken/.lock exists and is not a lock"),
        (("-n=2", "taken", "true"), 1, "Lock acquisition failed: taken/.lock exists and is not a semaphore"),
    ],
)
async def test_errors_are_one_line(locks: Locks, words: tuple[str, ...], status: int, err: str) -> None:
    locks.api.servers.apply(SetKey("taken/.lock", b"somebody else's"))
    done = await locks.run(*words)
    assert done[0] == status
    assert done[1] == ""
    assert done[2][: len(err)] == err
    assert done[2].count("\n") == 1
    assert locks.sessions() == []


async def test_semaphore_enforces_its_limit(locks: Locks) -> None:
    holders = [await locks.started("-n=2", "x", HOLD) for _ in range(2)]
    rows = locks.rows()
    assert {row.flags for row in rows.values()} == {SEMAPHORE_FLAGS}
    assert set(rows) == {"x/.lock", *(f"x/{session}" for session in locks.sessions())}
    assert (await locks.run("-n=2", "-try=50ms", "x", "true"))[0] == 1
    assert "limit conflict (lock: 2, local: 3)" in (await locks.run("-n=3", "x", "true"))[2]
    _, told, _ = await locks.run("why", "x")
    assert told.count("Held by") == 2
    third = locks.start("-n=2", "x", "echo third")
    assert (await locks.ended(holders[0]))[0] == 0
    assert await locks.ended(third) == (0, "third\n", "")
    await locks.ended(holders[1])
    assert locks.rows() == {}


@pytest.mark.slow
async def test_why_names_the_holder_and_what_ended_the_last_hold(locks: Locks) -> None:
    assert await locks.run("why", "x") == (1, "", "No lock is held at x, and no earlier holder is recorded\n")
    process = await locks.started("-name=backup", "x", HOLD)
    (session,) = locks.sessions()
    _, told, _ = await locks.run("why", "x")
    assert f'{session} on s1 "backup"' in told
    assert "TTL 15s, expires in 26.5s unless it is renewed" in told
    assert "node s1, serfHealth (passing)" in told
    await locks.ended(process)
    _, told, _ = await locks.run("why", "x/.lock")
    assert "nobody" in told
    assert "it was released" in told


async def test_why_shows_a_closed_lock_without_a_history(locks: Locks) -> None:
    locks.api.servers.apply(CloseAllLocks(18_000))
    status, told, _ = await locks.run("why", "x")
    assert status == 0
    assert told.count("for another 18s") == 1


@pytest.mark.parametrize("holders", ["listed", "removed", "deleted"])
async def test_why_shows_a_closed_slot_once(locks: Locks, holders: str) -> None:
    apply = locks.api.servers.apply
    apply(CreateSession("lost", "s1", behavior="delete", node_checks=()))
    apply(SetKey("x/lost", b"", SEMAPHORE_FLAGS, acquire="lost"))
    apply(SetKey("x/.lock", b'{"Limit": 2, "Holders": {"lost": true}}', SEMAPHORE_FLAGS))
    apply(DestroySession("lost"))
    if holders == "removed":
        apply(SetKey("x/.lock", b'{"Limit": 2, "Holders": {}}', SEMAPHORE_FLAGS))
    elif holders == "deleted":
        apply(DeleteKey("x/.lock"))
    status, told, _ = await locks.run("why", "x")
    assert status == 0
    assert "x/lost" in told
    assert told.count("for another 25s") == 1


async def test_verbose_contender_is_told_once_that_the_lock_is_closed(locks: Locks) -> None:
    locks.api.servers.apply(CloseAllLocks(18_000))
    status, out, err = await locks.run("-verbose", "-timeout=200ms", "x", "true")
    assert status == 1
    assert out.endswith(WAITS.decode())
    assert err.count("the lock is closed for another 18s") == 1


@pytest.mark.slow
@pytest.mark.parametrize("locks", [11, LEVEL], indirect=True)
async def test_semaphore_waits_while_all_locks_are_closed(locks: Locks) -> None:
    servers = locks.api.servers
    servers.apply(CloseAllLocks(18_000))
    closed_at = servers.store.index
    process = await locks.started("-verbose", "-n=2", "x", "echo ran", until=WAITS)
    servers.apply(OpenLocks((("", closed_at),)))
    status, out, _ = await locks.ended(process)
    assert status == 0
    assert "ran" in out


def test_the_example_of_fencing_in_the_docs_refuses_an_older_holder(tmp_path: Path) -> None:
    page = (Path(__file__).parents[5] / "docs/guides/locks.md").read_text()
    (program,) = re.findall(r"```sh\n(#!/bin/sh.*?)```", page, re.DOTALL)
    report = tmp_path / "report"

    def publish(index: int, text: str) -> tuple[int, str]:
        """(its status, what the report says afterwards)"""
        environment = {**os.environ, "ROSTRA_LOCK_INDEX": str(index)}
        words = ["sh", "-c", program, "publish", str(report)]
        done = subprocess.run(words, input=text.encode(), env=environment, capture_output=True)
        return done.returncode, report.read_text()

    assert publish(9, "first") == (0, "first")
    assert publish(10, "second") == (0, "second")
    assert publish(10, "once more") == (0, "once more")
    assert publish(9, "late") == (1, "once more")
