"""Write access logs to the agent's stdout or stderr, or to a rotated file. Runs in a worker thread.

A config entry chooses only the name of the file. The directory is an agent setting.
"""

from __future__ import annotations

import os
import re
import select
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

from rostra.agent.telemetry.outbox import Refused
from rostra.mesh.fields import Json

_READER_MS = 1000


def write_lines(logs: Json, directory: Path | None, lines: list[bytes]) -> None:
    """Write lines to the configured sink. Any failure raises Refused, because a retry would duplicate lines."""
    try:
        if logs.get("Type") != "file":
            _to_stream(2 if logs.get("Type") == "stderr" else 1, lines)
        elif directory is None:
            raise Refused("this agent has no data_dir: set its access_log_dir")
        else:
            directory.mkdir(0o700, exist_ok=True)
            name = re.sub(r"^\W|[^\w.-]", "_", logs["Path"].rpartition("/")[2] or "access.log")
            _to_file(directory / name, lines, logs.get("RotateBytes", 64 << 20), logs.get("RotateFiles", 4))
    except OSError as error:
        raise Refused(f"cannot write the access log: {error}") from None


def _to_stream(fd: int, lines: Iterable[bytes]) -> None:
    """Write the lines one by one, so that they are not mixed up with lines of the process log.

    Raises Refused if `fd` stays unwritable, because a thread that blocks here would keep the agent from exiting.
    """
    ready = select.poll()
    ready.register(fd, select.POLLOUT)
    for line in lines:
        while line:
            if not ready.poll(_READER_MS):
                raise Refused("the agent's standard output is not being read")
            line = line[os.write(fd, line[: select.PIPE_BUF]) :]


def _to_file(path: Path, lines: list[bytes], bytes_max: int, files_max: int) -> None:
    left = lines[::-1]
    while left:
        with open(path, "ab", opener=lambda name, flags: os.open(name, flags | os.O_NOFOLLOW, 0o600)) as file:
            size = file.tell()
            while left and (not size or size + len(left[-1]) <= bytes_max):
                size += file.write(left.pop())
        for number in range(files_max, 0, -1) if left else ():
            with suppress(FileNotFoundError):
                os.replace(f"{path}.{number - 1}" if number > 1 else path, f"{path}.{number}")
