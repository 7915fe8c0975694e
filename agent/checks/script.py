"""The script check: exit status 0 is passing, 1 is warning, and anything else is critical. No shell is involved.

The script runs under `wrapper.py`, so that it dies with the agent. The wrapper sends the result over a socket pair, and
kills the script when the agent's end of that socket closes. The wrapper is started from a worker thread, because
spawning a process would block the event loop too long.
"""

import asyncio
import os
import shutil
import socket
import subprocess
import sys
from pathlib import Path

from rostra.agent.checks.check import CRITICAL, PASSING, WARNING, Result, cap_captured
from rostra.agent.checks.spec import CheckSpec
from rostra.runtime.concurrency.essential_threads import in_essential_thread
from rostra.runtime.network.targets import ANYWHERE, Targets
from rostra.wire.values.durations import SECOND, format_duration

_WRAPPER = Path(__file__).with_name("wrapper.py")
_GRACE_S = 5.0  # the wrapper ends the script at the timeout; only a wrapper that hangs needs this


async def run(spec: CheckSpec, _targets: Targets = ANYWHERE) -> Result:
    """Run the script once. Cancelling this task kills the script."""
    ours, theirs = socket.socketpair()
    ours.setblocking(False)
    writer: asyncio.StreamWriter | None = None
    try:
        try:
            process = await in_essential_thread(_start, spec, theirs)
        except (OSError, ValueError) as error:  # ValueError also covers invalid arguments, such as one with a NUL
            return Result(CRITICAL, f"cannot start a script: {error}")
        reader, writer = await asyncio.open_connection(sock=ours)
        try:
            async with asyncio.timeout(spec.timeout_s + _GRACE_S):
                answer = await reader.read()
        except TimeoutError:
            process.kill()
            answer = b""
        await in_essential_thread(process.wait)
    finally:
        ours.close() if writer is None else writer.transport.abort()
    return _result(answer, spec)


def _start(spec: CheckSpec, theirs: socket.socket) -> subprocess.Popen[bytes]:
    with theirs:
        # Only the program is examined: any argument could be code.
        if (program := shutil.which(spec.args[0])) and os.stat(program).st_mode & 0o002:
            raise ValueError(f"{program}: every user of this host can change it: chmod o-w")
        fd = theirs.fileno()
        head = [sys.executable, "-I", "-S", str(_WRAPPER), str(fd), str(spec.timeout_s), str(spec.output_bytes_max)]
        return subprocess.Popen(
            [*head, *spec.args],
            pass_fds=(fd,),
            stdin=subprocess.DEVNULL,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
        )


def _result(answer: bytes, spec: CheckSpec) -> Result:
    head, newline, tail = answer.partition(b"\n")
    if not newline:
        return Result(CRITICAL, "the script's wrapper exited without a result")
    code, timed_out, total = (int(part) for part in head.split())
    output = cap_captured(tail, total)
    if timed_out:
        return Result(
            CRITICAL, f"Timed out ({format_duration(round(spec.timeout_s * SECOND))}) running check\n\n{output}"
        )
    return Result({0: PASSING, 1: WARNING}.get(code, CRITICAL), output)
