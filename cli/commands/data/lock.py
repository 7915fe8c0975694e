"""`rostra lock`: runs a program while holding a lock or semaphore that is compatible with `consul lock`.

A keeper process runs the program (`cli/jobs/keeper.py`), and ends it unless a thread of this process keeps confirming
the lock (`cli/jobs/lock_monitor.py`). The lock is released only after all of the program's processes have exited.
"""

import math
import signal
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from types import FrameType
from typing import Any

from rostra.cli.api import Client, client_for, key_path
from rostra.cli.command import FORMAT, Call, Command, Flag
from rostra.cli.errors import Failed, failing
from rostra.cli.jobs import lock_signals
from rostra.cli.jobs.descendants import GRACE_S
from rostra.cli.jobs.kept_program import KeptProgram
from rostra.cli.jobs.kept_session import TTL_S, WAIT_S, Session
from rostra.cli.jobs.lock_monitor import NOT_HELD, UNCONFIRMED_S, Monitor, lost
from rostra.cli.jobs.mutex import Lock, Semaphore, below, holders_in
from rostra.cli.jobs.shell import by_shell
from rostra.cli.kv_keys import explain_closed_lock
from rostra.cli.output import flush, joined, note, say, wide_columns
from rostra.runtime.consul_version import is_called_consul
from rostra.runtime.observability import log_queue

_NOT_TAKEN = "Shutdown triggered or timeout during lock acquisition"
_SHUTDOWN = "Shutdown triggered"
#: The status of a program that SIGTERM has ended, and of a shell that ran such a program.
_TERMINATED = (-signal.SIGTERM, 128 + signal.SIGTERM)


@lock_signals.fatal_signals_deferred()
def _lock(call: Call) -> int:
    if len(call.args) < 2:
        raise Failed("Key prefix and child command must be specified")
    if not call["n"]:
        raise Failed("Lock holder limit must be positive")
    prefix = call.args[0].removeprefix("/")
    words = call.args[1:]
    log_queue.protect_streams(stdout=True)  # a blocked output must not delay the release
    _on_stop(signal.default_int_handler)
    client = client_for({**call.flags, "stale": False})  # a stale read does not prove that we hold the lock
    client.timeout_s = TTL_S
    name = call["name"] or f"Consul lock for '{' '.join(words)}' at '{prefix}'"
    argv = by_shell(" ".join(words)) if call["shell"] else words
    waits = _is_on(call, "wait-background")
    try:
        with KeptProgram(argv, passes_stdin=call["pass-stdin"], waits_for_background=waits) as program:
            with failing("Lock setup failed"):
                session = Session(client, name, "delete" if call["n"] > 1 else "release")
            with session:
                with failing("Lock acquisition failed"):
                    mutex = _set_up(call, client, prefix, session)
                    _say_verbose(call, "Attempting lock acquisition")
                    index = _acquire(mutex, call["timeout"] or call["try"] or math.inf, is_verbose=call["verbose"])
                if index is None:
                    raise Failed(_NOT_TAKEN)
                status = _hold(call, mutex, program, index)
    except KeyboardInterrupt:
        raise Failed(_NOT_TAKEN) from None
    try:
        _say_verbose(call, "Cleanup succeeded" if mutex.clean_up() else "Cleanup aborted, lock in use")
    except Failed as e:
        note(f"Lock cleanup failed: {e}")
    return status


def _is_on(call: Call, flag: str) -> bool:
    """Return a switch that is on by default, except under the name `consul`: runbooks rely on what Consul does."""
    return not is_called_consul() if call[flag] is None else bool(call[flag])


def _on_stop(handler: Callable[[int, FrameType | None], object]) -> None:
    """Install a handler for SIGINT, SIGTERM and SIGHUP. A signal that is ignored, as under nohup, stays ignored."""
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        if signal.getsignal(number) != signal.SIG_IGN:
            signal.signal(number, handler)


def _say_verbose(call: Call, line: str) -> None:
    if call["verbose"]:
        say(line)
        flush()


def _set_up(call: Call, client: Client, prefix: str, session: Session) -> Lock | Semaphore:
    if call["n"] > 1:
        _say_verbose(call, f"Setting up semaphore (limit {call['n']}) at prefix: {prefix}")
        return Semaphore(client, prefix, session, call["n"])
    lock = Lock(client, prefix, session)
    _say_verbose(call, f"Setting up lock at path: {lock.key}")
    return lock


def _acquire(mutex: Lock | Semaphore, timeout_s: float, *, is_verbose: bool) -> int | None:
    """Wait for the lock. Return the index at which it was acquired, or None on timeout. Raises Failed."""
    until = time.monotonic() + timeout_s
    index = 0
    was_taken = None
    while True:
        rows, index = mutex.read(index, min(WAIT_S, until - time.monotonic()))
        is_taken = mutex.take(rows)
        if is_verbose and is_taken is False and was_taken is None and isinstance(mutex, Lock):
            for line in explain_closed_lock(mutex.client, mutex.key):
                note(line)
        was_taken = is_taken
        if is_taken:
            rows, _ = mutex.read(0, 0, consistent="")
            if mutex.is_held(rows):
                return next(int(row["ModifyIndex"]) for row in rows if row["Key"] == mutex.key)
        if time.monotonic() >= until:
            return None
        if is_taken is not None:
            time.sleep(max(0.0, min(mutex.retry_s, until - time.monotonic())))
            index = 0
        mutex.session.renew_if_due()


def _hold(call: Call, mutex: Lock | Semaphore, program: KeptProgram, index: int) -> int:
    """Run the program, release the lock, and return the exit status. Raises Failed if the release fails."""
    monitor = Monitor(mutex, program, call["monitor-retry"])
    signals: list[int] = []
    reason = ""

    def on_signal(number: int, _frame: object) -> None:
        signals.append(number)
        program.stop(_SHUTDOWN)

    def on_stopping(ordered: str) -> None:
        nonlocal reason
        reason = ordered or lost(f"it has not been confirmed for {UNCONFIRMED_S:g} s")
        note(f"{reason}, terminating the child")

    _say_verbose(call, "Starting handler")
    log_queue.drain()  # our lines come before the program's
    _on_stop(on_signal)
    with lock_signals.suspended_together(program.signal):
        program.start(index, monitor.held_until)
        threading.Thread(target=monitor.run, daemon=True).start()
        code = program.wait(on_stopping)
    if code:
        how = f"exit status {code}" if code > 0 else f"signal: {signal.strsignal(-code)}"
        note(f"Error running handler: {how}")
    _say_verbose(call, "Child terminated" + ("" if reason else ", releasing lock"))
    with failing("Lock release failed"):
        was_held = mutex.release()
    if reason not in ("", _SHUTDOWN):
        return 2
    if not was_held:
        note(lost(NOT_HELD))
        return 2
    if call["child-exit-code"] is None and signals[:1] == [signal.SIGTERM] and code in _TERMINATED:
        return 0  # it has stopped as a service manager asked
    return 2 if code != 0 and _is_on(call, "child-exit-code") else 0


def _why(call: Call) -> None:
    if not call.args:
        raise Failed("Error! Missing KEY argument")
    key = call.args[0].removeprefix("/")
    with failing("Error querying the agent"):
        known = [about for name in (key, below(key, ".lock")) for about in _about(call.client, name)]
    found = [about for about in known if about["Holder"] or about["LastHold"]]
    if not found:
        found = [about for about in known if about["ClosedFor"]][:1]  # a recovery closes both keys
    if not found:
        raise Failed(f"No lock is held at {key}, and no earlier holder is recorded")
    if not call.print_if_json(found):
        say(joined(map(_shown, found), "\n\n"))


def _about(client: Client, key: str) -> Iterator[dict[str, Any]]:
    """Yield the holder and history of a lock, or of each held or closed slot of a semaphore."""
    rows = client.find(key_path(key), {}) or []
    semaphore = holders_in(rows[0]) if rows else None
    own = _history(client, key)
    if own and semaphore is None:
        yield own
    held = [key.removesuffix(".lock") + holder for holder in semaphore["Holders"]] if semaphore is not None else []
    for slot in dict.fromkeys([*held, *own.get("ClosedSlots", ())]):
        if about := _history(client, slot):
            yield about


def _history(client: Client, key: str) -> dict[str, Any]:
    about = client.find(key_path(key), {"why": ""})
    if isinstance(about, list):
        raise Failed(f"{client.address} is a Consul agent, which does not record the history of locks")
    return about or {}


def _shown(about: dict[str, Any]) -> str:
    lines = [("Key", about["Key"])]
    if holder := about["Holder"]:
        ends = f"TTL {holder['TTL']}, expires in {holder['EndsIn']} unless it is renewed" if holder["TTL"] else "no TTL"
        checks = [f"{check['CheckID']} ({check['Status']})" for check in holder["Checks"]]
        lines += [
            ("Held by", _session(holder)),
            ("Since", holder["Since"] or "unknown"),
            ("Session", ends),
            ("Relies on", ", ".join([f"node {holder['Node']}", *checks])),
            ("Lock-delay", f"{holder['LockDelay'] or '0s'} after the session is invalidated"),
        ]
    else:
        lines.append(("Held by", "nobody"))
        if about["ClosedFor"]:
            lines.append(("Closed", f"for another {about['ClosedFor']}, so that its previous holder can stop"))
    if last := about["LastHold"]:
        lines += [("Last hold", f"{last['Since'] or '?'} to {last['Until']}: {last['Reason']}"), ("By", _session(last))]
    return wide_columns(lines)


def _session(hold: Mapping[str, object]) -> str:
    name = f' "{hold["Name"]}"' if hold["Name"] else ""
    return f"{hold['Session']} on {hold['Node']}{name}"


COMMANDS = {
    "": Command(
        "lock [options] PREFIX CHILD...",
        "Run a command while holding a lock",
        _lock,
        (
            Flag("n", "Maximum number of holders. More than 1 makes the lock a semaphore.", "whole", 1),
            Flag("name", "Name of the session. Default: derived from PREFIX and CHILD."),
            Flag("timeout", "How long to wait for the lock, such as 10s. Default: no limit.", "duration"),
            Flag("try", "Older name of -timeout.", "duration"),
            Flag(
                "monitor-retry",
                "Number of consecutive failed queries, one a second, to tolerate before the lock counts as lost."
                f" It is also lost when it cannot be confirmed for {UNCONFIRMED_S:g} seconds.",
                "whole",
                3,
            ),
            Flag(
                "child-exit-code",
                "Exit with status 2 if CHILD fails. Default: true, but false under the name consul.",
                "choice",
            ),
            Flag(
                "wait-background",
                "Hold the lock until the processes that CHILD leaves in the background have exited too."
                " Default: true, but false under the name consul.",
                "choice",
            ),
            Flag("pass-stdin", "Pass stdin to CHILD.", "switch"),
            Flag("shell", "Run CHILD with $SHELL, or /bin/sh. Default: true.", "choice", True),
            Flag("verbose", "Print each step.", "switch"),
        ),
        http_flags="server",
        child_at=1,
        text="Waits for the lock under PREFIX and runs CHILD. Its environment has CONSUL_LOCK_HELD=true, and"
        " in ROSTRA_LOCK_INDEX a fencing number that increases with each holder. If the lock is lost,"
        f" CHILD and all its descendants get SIGTERM, then SIGKILL after {GRACE_S:g} seconds. 'consul lock' and"
        " 'rostra lock' with the same PREFIX exclude each other.\n\n"
        "The exit status is 1 if the lock cannot be acquired or released, and 2 if it was lost or CHILD failed.\n\n"
        "Flags must come before CHILD. -stale is ignored. 'rostra lock why KEY' shows who holds a lock.",
        max_args=None,
        example="rostra lock -timeout=30s locks/backup ./backup.sh",
    ),
    "why": Command(
        "lock why KEY",
        "Show who holds a lock, since when, and why the last holder lost it",
        _why,
        (FORMAT,),
        http_flags="server",
        max_args=1,
        text="KEY is the lock's key, or the PREFIX that was given to 'rostra lock'."
        " For a semaphore, only the current holders are shown.",
        example="rostra lock why locks/backup",
    ),
}
