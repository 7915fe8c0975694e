"""The proxy's process log, in the agent's format: `2026-01-01T00:00:00.000Z [INFO]  proxy: message: key=value`.

The proxy starts often and must stay small, so it imports neither structlog nor logging. Events that an untrusted client
can cause (a denied connection, garbage on the public port) go through `Log.limited`, so that such a client cannot fill
the disk. That method writes at most one line a second per event and subject, and reports how many lines it suppressed.
"""

import json
import sys
import time
from typing import TextIO

from rostra.runtime.observability import log_queue

LEVELS = {"trace": 0, "debug": 1, "info": 2, "warn": 3, "warning": 3, "error": 4, "err": 4}
_LABELS = ("[TRACE]", "[DEBUG]", "[INFO] ", "[WARN] ", "[ERROR]")
_SUBJECTS_MAX = 1024
_REPEAT_S = 1.0


class Log:
    """A thread-safe logger that writes whole lines of at least `level` to one stream."""

    __slots__ = ("_about", "_is_json", "_level", "_rate_limits", "_stream")

    def __init__(self, level: str = "info", stream: TextIO | None = None, *, as_json: bool = False) -> None:
        self._about: dict[str, object] = {}
        self._is_json = as_json
        self._level = LEVELS[level.lower()]
        self._stream = stream
        self._rate_limits: dict[tuple[str, str], list[float]] = {}

    def about(self, **fields: object) -> Log:
        """Return a new logger that adds these fields to every line."""
        other = Log(stream=self._stream, as_json=self._is_json)
        other._level = self._level
        other._about = fields
        return other

    def debug(self, message: str, **fields: object) -> None:
        self._write(1, message, fields)

    def info(self, message: str, **fields: object) -> None:
        self._write(2, message, fields)

    def warn(self, message: str, **fields: object) -> None:
        self._write(3, message, fields)

    def error(self, message: str, **fields: object) -> None:
        self._write(4, message, fields)

    def limited(self, level: str, message: str, subject: str, **fields: object) -> None:
        """Log at most once a second per message and subject. The field `suppressed` counts the omitted lines."""
        rank = LEVELS[level]
        if rank < self._level:
            return
        now = time.monotonic()
        seen = self._rate_limits.get((message, subject))
        if seen is not None and now < seen[0]:
            seen[1] += 1
            return
        if seen is None and len(self._rate_limits) >= _SUBJECTS_MAX:
            self._rate_limits.clear()
        self._rate_limits[(message, subject)] = [now + _REPEAT_S, 0]
        if seen is not None and seen[1]:
            fields["suppressed"] = int(seen[1])
        self._write(rank, message, fields)

    def dropped_notice(self, lines: int) -> str:
        """Render the line that tells an output how many lines it has missed."""
        return self._render(LEVELS["warn"], log_queue.DROPPED, {"lines": lines})

    def _write(self, rank: int, message: str, fields: dict[str, object]) -> None:
        if rank < self._level:
            return
        try:
            stream = self._stream or sys.stderr
            stream.write(self._render(rank, message, fields) + "\n")
            stream.flush()
        except OSError, ValueError:
            pass  # the log's reader is gone; keep serving traffic

    def _render(self, rank: int, message: str, fields: dict[str, object]) -> str:
        now = time.time()
        stamp = f"{time.strftime('%Y-%m-%dT%H:%M:%S', time.gmtime(now))}.{int(now * 1000) % 1000:03d}Z"
        line = f"{stamp} {_LABELS[rank]} proxy: {message}"
        fields = self._about | fields
        if self._is_json:
            head = {"@level": _LABELS[rank].strip("[] ").lower(), "@message": message, "@module": "proxy"}
            line = json.dumps(head | {"@timestamp": stamp} | fields, default=str)
        elif fields:
            line += ": " + " ".join(f"{k.replace('_', '-')}={_quoted(v)}" for k, v in fields.items())
        return line


def _quoted(value: object) -> str:
    text = str(value)
    if text and text.isprintable() and not any(c in ' "=' for c in text):
        return text
    return '"' + "".join(_escaped(c) for c in text) + '"'


def _escaped(character: str) -> str:
    if character in '"\\':
        return "\\" + character
    return character if character.isprintable() else repr(character)[1:-1]
