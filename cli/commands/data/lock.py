"""`rostra lock`: runs a program while holding a lock or semaphore that is compatible with `consul lock`.

The main thread waits for the program. A second thread renews the session and monitors the lock. If the lock is lost,
the second thread notifies the main thread through a pipe, and the program is terminated. It is also terminated if
the second thread has not confirmed the lock in time. The lock is released only after the program has exited.
`cli/jobs/lock_signals.py` covers the signals that end or suspend this process.
"""

from __future__ import annotations

import math
import os
import select
import signal
import subprocess
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from functools import partial
from types import FrameType
from typing import Any

from rostra.cli.api import Client, client_for, key_path
from rostra.cli.command import FORMAT, Call, Command, Flag
from rostra.cli.errors import Failed, failing
from rostra.cli.jobs import lock_signals
from rostra.cli.jobs.kept_session import TTL_S, WAIT_S, Session
from rostra.cli.jobs.mutex import Lock, Semaphore, below, holders_in
from rostra.cli.jobs.process_tree import ProcessTree
from rostra.cli.jobs.program import by_shell
from rostra.cli.kv_keys import explain_closed_lock
from rostra.cli.output import flush, joined, note, say, wide_columns
from rostra.runtime.observability import log_queue
from rostra.runtime.process import syscalls

#: Time between SIGTERM and SIGKILL.
GRACE_S = 5.0
#: The lock counts as lost this long after its last confirmation. With GRACE_S, that is the 18 s for which the servers
#: keep a lost lock closed.
UNCONFIRMED_S = 13.0
CONFIRM_EVERY_S = 2.0
_NOT_TAKEN = "Shutdown triggered or timeout during lock acquisition"
_LOST = "Lock lost"


@lock_signals.fatal_signals_deferred()
def _lock(call: Call) -> int:
    if len(call.args) < 2:
        raise Failed("Key prefix and child command must be specified")
    if not call["n"]:
        raise Failed("Lock holder limit must be positive")
    prefix = call.args[0].removeprefix("/")
    words = call.args[1:]
    log_queue.protect_streams(stdout=True)  # a blocked output must not keep the program running without its lock
    _on_stop(signal.default_int_handler)
    client = client_for({**call.flags, "stale": False})  # a stale read does not prove that we hold the lock
    client.timeout_s = TTL_S
    name = call["name"] or f"Consul lock for '{' '.join(words)}' at '{prefix}'"
    with failing("Lock setup failed"):
        session = Session(client, name, "delete" if call["n"] > 1 else "release")
    try:
        with session:
            with failing("Lock acquisition failed"):
                mutex = _set_up(call, client, prefix, session)
                _say_verbose(call, "Attempting lock acquisition")
                index = _acquire(mutex, call["timeout"] or call["try"] or math.inf, is_verbose=call["verbose"])
            if index is None:
                raise Failed(_NOT_TAKEN)
            ended_well = _hold(call, mutex, words, index)
            with failing("Lock release failed"):
                mutex.release()
    except KeyboardInterrupt:
        raise Failed(_NOT_TAKEN) from None
    try:
        _say_verbose(call, "Cleanup succeeded" if mutex.clean_up() else "Cleanup aborted, lock in use")
    except Failed as e:
        note(f"Lock cleanup failed: {e}")
    return 0 if ended_well or not call["child-exit-code"] else 2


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


def _hold(call: Call, mutex: Lock | Semaphore, words: list[str], index: int) -> bool:
    """Run the program. Return whether it succeeded and the lock was held throughout."""
    if call["shell"]:
        words = by_shell(" ".join(words))
    # A separate process group can be killed as a whole, but cannot read a terminal. On a terminal, share ours.
    has_group = not os.isatty(0)
    _say_verbose(call, "Starting handler")
    log_queue.drain()  # our lines come before the program's
    running, theirs = os.pipe()  # closes when the program and all its children have exited
    stop_reader, stop_writer = os.pipe()  # carries the reason to stop the program
    _on_stop(lambda *_: os.write(stop_writer, b"Shutdown triggered"))  # raising could lose the child
    woken, wake = os.pipe()  # a signal just before `select` would not interrupt it
    os.set_blocking(wake, False)
    signal.set_wakeup_fd(wake, warn_on_full_buffer=False)
    try:
        with lock_signals.fatal_signals_unblocked():
            child = subprocess.Popen(
                words,
                stdin=None if call["pass-stdin"] else subprocess.DEVNULL,
                env={**os.environ, "CONSUL_LOCK_HELD": "true", "ROSTRA_LOCK_INDEX": str(index)},
                process_group=0 if has_group else None,
                pass_fds=(theirs,),
            )
    except OSError as e:
        note(f"Error starting handler: {words[0]}: {e.strerror}")
        return False
    finally:
        os.close(theirs)
    with lock_signals.terminated_at_exit(-child.pid if has_group else child.pid):
        send = partial(os.killpg, child.pid) if has_group else ProcessTree(child.pid).send
        monitor = _Monitor(mutex)
        with lock_signals.suspended_together(send, lambda: time.monotonic() < monitor.held_until):
            threading.Thread(target=monitor.run, args=(call["monitor-retry"], stop_writer), daemon=True).start()
            why = _wait(child, monitor, stop_reader, woken)
            if why:
                note(f"{why}, terminating the child")
                _end(send, running, stop_reader)
            code = child.wait()
    if code:
        how = f"exit status {code}" if code > 0 else f"signal: {signal.strsignal(-code)}"
        note(f"Error running handler: {how}")
    _say_verbose(call, "Child terminated" + ("" if why else ", releasing lock"))
    return not code and not why.startswith(_LOST)


class _Monitor:
    """Confirms that a lock is still held. The program may run until the monotonic time `held_until`."""

    def __init__(self, mutex: Lock | Semaphore) -> None:
        self._mutex = mutex
        self.held_until = time.monotonic() + UNCONFIRMED_S

    def run(self, retries: int, stop_writer: int) -> None:
        """Renew the session and monitor the lock until it is lost. Then write the reason to the pipe."""
        mutex = self._mutex
        why = "monitoring stopped"
        index = 0
        failures = 0
        try:
            while time.monotonic() < self.held_until:
                try:
                    mutex.session.renew_if_due()
                    rows, index = mutex.read(index, CONFIRM_EVERY_S, consistent="")
                    failures = 0
                    if not mutex.is_held(rows):
                        why = "this session no longer holds it"
                        return
                    if time.monotonic() < self.held_until:
                        self.held_until = time.monotonic() + UNCONFIRMED_S
                except Failed as e:
                    failures = failures + 1
                    index = 0
                    if failures > retries:
                        why = str(e)
                        return
                    time.sleep(1.0)
        finally:
            if time.monotonic() < self.held_until:  # otherwise, a second reason would end the grace period
                os.write(stop_writer, f"{_LOST} ({why})".encode())


def _wait(child: subprocess.Popen[bytes], monitor: _Monitor, stop_reader: int, woken: int) -> str:
    """Wait until the program exits or must be stopped.

    Return "" if the program has exited. Otherwise return the reason to stop it, which is read from the pipe
    `stop_reader`. `woken` is the signal wakeup pipe.
    """
    ended = syscalls.pidfd_open(child.pid)
    ready: list[int] = []
    while not ready and (left_s := monitor.held_until - time.monotonic()) > 0:
        ready, _, _ = select.select([ended, stop_reader, woken], [], [], left_s)
        if ready == [woken]:
            os.read(woken, 64)
            ready = []
    os.close(ended)
    if not ready:
        return f"{_LOST} (the agent has not confirmed it for {UNCONFIRMED_S:g} s)"
    return "" if ended in ready else os.read(stop_reader, 4096).decode()


def _end(send: Callable[[int], None], running: int, stop_reader: int) -> None:
    """Send SIGTERM, then SIGKILL after the grace period or on a second request to stop."""
    with suppress(ProcessLookupError, PermissionError):
        send(signal.SIGTERM)
        select.select([running, stop_reader], [], [], GRACE_S)
        send(signal.SIGKILL)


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
    """Yield the holder and history of a lock, or of each holder of a semaphore."""
    rows = client.find(key_path(key), {}) or []
    semaphore = holders_in(rows[0]) if rows else None
    for name in [key] if semaphore is None else [key.removesuffix(".lock") + holder for holder in semaphore["Holders"]]:
        about = client.find(key_path(name), {"why": ""})
        if isinstance(about, list):
            raise Failed(f"{client.address} is a Consul agent, which does not record the history of locks")
        if about:
            yield about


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
                " It is also lost when it cannot be confirmed for 13 seconds.",
                "whole",
                3,
            ),
            Flag(
                "child-exit-code", "Exit with status 2 if CHILD fails, or if the lock is lost while it runs.", "switch"
            ),
            Flag("pass-stdin", "Pass stdin to CHILD.", "switch"),
            Flag("shell", "Run CHILD with $SHELL, or /bin/sh. Default: true.", "choice", True),
            Flag("verbose", "Print each step.", "switch"),
        ),
        http_flags="server",
        child_at=1,
        text="Waits for the lock under PREFIX and runs CHILD. Its environment has CONSUL_LOCK_HELD=true, and"
        " in ROSTRA_LOCK_INDEX a fencing number that increases with each holder. If the lock is lost,"
        " CHILD gets SIGTERM, then SIGKILL after 5 seconds. 'consul lock' and 'rostra lock' with the same"
        " PREFIX exclude each other.\n\n"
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
