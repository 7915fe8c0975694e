"""Background tasks have an owner and an end; delays grow and are bounded."""

import asyncio
import subprocess
import sys
import weakref

import pytest

from rostra.runtime.concurrency.backoff import Backoff
from rostra.runtime.concurrency.tasks import Tasks, on_failure, report_callback_errors, retry, shield, wait_at_most
from rostra.runtime.observability import conditions
from tests.support.waiting import eventually


async def test_crash_is_logged_and_reported_without_its_message(capsys):
    secret = "hunter2"
    failed = asyncio.Event()

    async def crash():
        try:
            raise ValueError(secret)
        except ValueError as error:
            raise LookupError(secret) from error

    async with Tasks("owner") as tasks:
        on_failure(tasks.start("reaper", crash()), failed.set)
        await failed.wait()
    logged = capsys.readouterr().err
    (condition,) = conditions.current()
    assert condition.part == "reaper"
    assert "part=reaper\nTraceback" in logged
    assert "\nValueError" in logged
    assert secret not in logged + condition.problem


async def test_error_of_a_callback_is_reported_without_its_arguments(capsys):
    report_callback_errors()
    asyncio.get_running_loop().call_soon(int, "hunter2")
    await eventually(conditions.current)
    assert "hunter2" not in capsys.readouterr().err


async def test_a_task_that_ends_is_forgotten():
    async with Tasks("owner") as tasks:
        assert await tasks.start("sum", asyncio.sleep(0, 3)) == 3
        await asyncio.sleep(0)
        assert len(tasks) == 0


async def test_stop_cancels_the_last_started_first_and_waits():
    ended = []

    async def work(name):
        try:
            await asyncio.Event().wait()
        finally:
            await asyncio.sleep(0)
            ended.append(name)

    tasks = Tasks("owner")
    for name in "abc":
        tasks.start(name, work(name))
    assert list(tasks._running.values()) == ["a", "b", "c"]
    await asyncio.sleep(0)
    await tasks.stop()
    assert ended == ["c", "b", "a"]
    assert tasks.stopped


async def test_a_task_that_ignores_its_end_is_named_and_left(capsys):
    done = asyncio.Event()

    async def stubborn():
        while not done.is_set():
            try:
                await done.wait()
            except asyncio.CancelledError:
                pass

    tasks = Tasks("owner")
    task = tasks.start("stubborn", stubborn())
    await asyncio.sleep(0)
    await tasks.stop(0.05)
    assert "task does not stop: task=stubborn" in capsys.readouterr().err
    done.set()
    await task


async def test_a_task_may_stop_its_own_owner():
    tasks = Tasks("owner")
    await asyncio.wait_for(tasks.start("end", tasks.stop()), 60)


async def test_nothing_starts_after_stop():
    tasks = Tasks("owner")
    await tasks.stop()
    with pytest.raises(RuntimeError, match="'late'"):
        tasks.start("late", asyncio.sleep(0))


def test_backoff_doubles_up_to_its_limit_until_it_is_reset():
    backoff = Backoff(1, 10, uniform=max)
    assert [backoff.next_s() for _ in range(6)] == [1, 2, 4, 8, 10, 10]
    assert [backoff.next_s(30), backoff.next_s(30), backoff.next_s()] == [20, 30, 10]
    backoff.reset()
    assert backoff.next_s() == 1
    assert all(0.5 <= Backoff(1, 1).next_s() <= 1 for _ in range(50))


async def test_wait_at_most_reports_a_timeout_and_cancels_the_wait():
    never = asyncio.get_running_loop().create_future()
    assert not await wait_at_most(0, never)
    assert never.cancelled()
    assert await wait_at_most(None, asyncio.sleep(0))


async def test_supervised_task_restarts_and_repeated_exits_are_logged_once(capsys):
    waiting = asyncio.get_running_loop().create_future()
    lives: list[int] = []

    async def work():
        lives.append(len(lives))
        match len(lives):
            case 1 | 2 | 3:
                raise OSError(24, "Too many open files")
            case 4:
                return  # as if it had nothing more to do
            case 5:
                waiting.cancel()
                await waiting  # nobody asked this task to end
            case 6:
                raise LookupError("a defect")
        await asyncio.Event().wait()

    async with Tasks("owner") as tasks:
        tasks.supervise("journal", work, first_s=0.001, most_s=0.002)
        await eventually(lambda: len(lives) == 7)
        assert list(tasks._running.values()) == ["journal"]
    said = [line for line in capsys.readouterr().err.splitlines() if "task exited; restarting" in line]
    reasons = [line.partition("reason=")[2].partition(" in_s")[0] for line in said]
    assert reasons == [
        '"[Errno 24] Too many open files"',
        '"it returned"',
        '"an operation that it awaited was cancelled"',
    ]
    assert conditions.defects() == 1
    assert all("what=journal" in line for line in said)


async def test_steady_task_resets_backoff_and_logs_each_exit(capsys):
    lives = []

    async def work():
        lives.append(0)
        await asyncio.sleep(0.002)
        raise OSError("again")

    async with Tasks("owner") as tasks:
        tasks.supervise("steady", work, first_s=0.001, most_s=60.0, steady_s=0.001)
        await eventually(lambda: len(lives) >= 12)  # the pause before the 12th would be seconds
    assert capsys.readouterr().err.count("reason=again") >= 11


async def test_kept_work_ends_with_its_owner_even_where_it_takes_no_notice():
    async def deaf():
        try:
            await asyncio.Event().wait()
        except asyncio.CancelledError:
            return

    tasks = Tasks("owner")
    task = tasks.supervise("deaf", deaf)
    await asyncio.sleep(0)
    await tasks.stop()
    assert task.done()


async def test_repeated_exit_is_critical_until_the_work_succeeds():
    seen = []

    async def work():
        seen.append([condition.is_critical for condition in conditions.current()])
        if len(seen) < 3:
            raise OSError("no space")

    await retry("writer", work)
    assert seen == [[], [False], [True]]
    assert conditions.current() == []


def test_a_thread_that_dies_ends_the_process_and_is_named():
    code = """
import threading
from rostra.runtime.concurrency.tasks import exit_on_thread_crash
exit_on_thread_crash()
threading.Thread(target=lambda: {}["gone"], name="journal").start()
threading.Event().wait(20)
"""
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, timeout=30)
    assert done.returncode == 70
    assert "a thread died; exiting: thread=journal" in done.stderr


async def test_shielded_future_passes_on_its_result_error_and_cancellation():
    inner = [asyncio.Future() for _ in range(3)]
    outer = [shield(one) for one in inner]
    error = ValueError()
    inner[0].set_result(1)
    inner[1].set_exception(error)
    inner[2].cancel()
    await asyncio.wait(outer)
    assert outer[0].result() == 1
    assert outer[1].exception() is error
    assert outer[2].cancelled()


async def test_shielded_future_outlives_a_waiter_and_does_not_keep_it():
    inner = asyncio.Future()
    outer = shield(inner)
    reference = weakref.ref(outer)
    outer.cancel()
    del outer
    await eventually(lambda: reference() is None)
    assert not inner.done()
