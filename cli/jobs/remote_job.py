"""Execution of one `rostra exec` or `consul exec` job on this node, by the protocol in `exec_protocol.py`."""

import binascii
import json
import os
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any

from rostra.cli.api import ApiError, Client, key_path
from rostra.cli.errors import Failed
from rostra.cli.jobs.program import Program, started, starting
from rostra.cli.jobs.shell import by_shell
from rostra.wire.values.durations import SECOND

#: Output is sent in chunks of this size.
_PIECE_BYTES = 32 << 10
#: A smaller chunk is sent after this delay.
_PIECE_S = 0.5
#: The rest is dropped, and the output says so.
OUTPUT_BYTES_MAX = 16 << 20
_BEAT_S_MIN = 0.5
_BEAT_S_MAX = 30.0
_NOT_STARTED = 255
#: Writes are retried for long enough to outlast an election.
_AWAY_S = 10.0
_AGAIN_S = 0.5


class Abandoned(Exception):
    """The session of the job's caller was invalidated."""


def run_job(client: Client, node: str, event: Mapping[str, str], log: Callable[..., None]) -> None:
    """Run the job that an event announces, and store its results. `log(level, event, **fields)` writes a log line.

    Raises Failed if the results cannot be stored. A malformed job, which anyone may write, can raise any exception.
    """
    payload = json.loads(binascii.a2b_base64(event["Payload"]))
    session = str(payload["Session"])
    above = f"{payload['Prefix']}/{payload['Session']}"
    rows = client.find(key_path(f"{above}/job"))
    if not rows:
        raise Failed("the job no longer exists")
    job = json.loads(binascii.a2b_base64(rows[0]["Value"]))
    beat_s = min(_BEAT_S_MAX, max(_BEAT_S_MIN, job["Wait"] / SECOND))

    def put(name: str, value: bytes) -> None:
        until = time.monotonic() + _AWAY_S
        while True:
            try:
                if client.put(key_path(f"{above}/{node}/{name}"), value, {"acquire": session}).text != "true":
                    raise Abandoned
                return
            except Failed as e:
                if isinstance(e, ApiError) and "session" in e.text:
                    raise Abandoned from None
                if time.monotonic() > until:
                    raise
                time.sleep(_AGAIN_S)

    try:
        put("ack", b"")
        try:
            with _program(job) as argv:
                log("info", "running remote command", command=argv, session=session)
                with started(argv) as program:
                    _send_output(program, beat_s, put)
                    status = program.wait()
        except (OSError, ValueError) as e:
            what = getattr(e, "filename", None) or "it"
            why = getattr(e, "strerror", None) or e
            put(f"out/{0:05x}", f"cannot start {what}: {why}\n".encode())
            status = _NOT_STARTED
        put("exit", str(status).encode())
    except Abandoned:
        log("warn", "remote command terminated: its caller is gone", session=session)


@contextmanager
def _program(job: Mapping[str, Any]) -> Iterator[list[str]]:
    if job.get("Args"):
        yield [str(word) for word in job["Args"]]
    elif not job.get("Script"):
        yield by_shell(str(job.get("Command") or ""))
    else:
        with tempfile.TemporaryDirectory(prefix="rexec") as directory:
            path = os.path.join(directory, "script")
            script = binascii.a2b_base64(job["Script"])
            with starting, open(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o700), "wb") as file:
                file.write(script)
            yield [path] if script.startswith((b"#!", b"\x7fELF")) else ["/bin/sh", path]


def _send_output(program: Program, beat_s: float, put: Callable[[str, bytes], None]) -> None:
    waiting = b""
    total = 0
    number = 0
    sent_at = time.monotonic()

    def send(size: int) -> None:
        nonlocal waiting, number, sent_at
        put(f"out/{number:05x}", waiting[:size])
        waiting = waiting[size:]
        number = number + 1
        sent_at = time.monotonic()

    for data in program.output(_PIECE_S / 2):
        if total <= OUTPUT_BYTES_MAX < total + len(data):
            waiting += f"\n[more than {OUTPUT_BYTES_MAX >> 20} MiB: the rest is dropped]\n".encode()
        elif total <= OUTPUT_BYTES_MAX:
            waiting += data
        total += len(data)
        while len(waiting) >= _PIECE_BYTES:
            send(_PIECE_BYTES)
        if time.monotonic() - sent_at >= (_PIECE_S if waiting else beat_s):
            send(len(waiting))
    if waiting:
        send(len(waiting))
