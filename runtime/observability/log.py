"""The process log, written to stderr in Consul's format: as text, or as one JSON object per line.

The levels are trace, debug, info, warn and err. A module creates its logger once, as in `log = get("agent.sync")`, and
logs a constant message with the variable data in keyword fields. Each program calls `configure` at startup. Only this
module imports structlog, and only when the first line is written, so programs that log nothing start faster. Fields
that are named like secrets, and anything that looks like a private key, are printed as `***`. Modules without I/O do
not log. In a long-running program, writing a line never blocks: see `log_queue.py`.
"""

import json
import logging
import sys
import time
from collections.abc import Callable, Iterator, Mapping, MutableMapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Protocol, TextIO

from rostra.runtime.caches.limited_map import LimitedMap
from rostra.runtime.observability import log_queue
from rostra.runtime.observability.escape import escape_block, escape_json
from rostra.runtime.observability.tracebacks import format_traceback

LEVELS: dict[str, int] = {"trace": 5, "debug": 10, "info": 20, "warn": 30, "err": 40}
#: Other spellings that Consul's `-log-level` accepts.
_ALIASES = {"warning": "warn", "error": "err"}
_TAGS = {"trace": "[TRACE]", "debug": "[DEBUG]", "info": "[INFO] ", "warn": "[WARN] ", "err": "[ERROR]"}
_JSON_NAMES = {"warn": "warn", "err": "error"}

#: The length limit of one field's value.
VALUE_CHARS_MAX = 4096
#: The length limit of a traceback.
TRACE_CHARS_MAX = 8192

_SECRET_NAMES = ("secret", "secretid", "token", "encrypt", "key_pem", "password", "authorization")
_SECRET_PREFIXES = tuple(name + "_" for name in _SECRET_NAMES)
_SECRET_SUFFIXES = tuple("_" + name for name in _SECRET_NAMES)
#: Names that end like a secret's but hold what a person needs to see.
_PUBLIC_NAMES = frozenset({"token_accessor", "accessor", "token_name"})
_HIDDEN = "***"
_REQUESTED = "@requested"

_threshold = LEVELS["info"]  # the lowest level of our own stream and all subscribers
_own_threshold = LEVELS["info"]
_subscribers: tuple[_Subscriber, ...] = ()
_copies: tuple[Callable[[str, str], None], ...] = ()
_bound: _Emitter | None = None  # structlog's logger once the first line was written
_json = False
_stream: TextIO | None = None  # None: whatever sys.stderr is when the line is written


def parse_level(name: str) -> str:
    """Return the canonical name of a log level. Raises ValueError with the list of levels."""
    level = _ALIASES.get(name.lower(), name.lower())
    if level not in LEVELS:
        raise ValueError(f"log level {name!r} is not one of {', '.join(LEVELS)}")
    return level


def configure(level: str = "info", *, as_json: bool = False, stream: TextIO | None = None) -> None:
    """Set level and format for the whole process; may be called again at a reload."""
    global _own_threshold, _json, _stream, _bound
    _own_threshold = LEVELS[parse_level(level)]
    _settle_threshold()
    _json = as_json
    _stream = stream
    _bound = None
    log_queue.render_notice = _dropped_notice
    root = logging.getLogger()
    root.handlers[:] = [_Foreign()]
    root.setLevel(logging.WARNING)
    for name in ("aiohttp.server", "grpclib"):  # they log a traceback for each malformed request
        logging.getLogger(name).setLevel(logging.CRITICAL)


def copy_to(copies: Sequence[Callable[[str, str], None]]) -> None:
    """From now on, call each function in `copies` with the level and text of every line that goes to standard error."""
    global _copies
    _copies = tuple(copies)


@contextmanager
def only(level: str) -> Iterator[None]:
    """Log nothing below `level` during the block, and then restore the settings. For CLI commands."""
    global _own_threshold, _json, _stream, _bound
    root = logging.getLogger()
    before = (_own_threshold, _json, _stream)
    handlers = root.handlers[:]
    root_level = root.level
    configure(level)
    try:
        yield
    finally:
        _own_threshold, _json, _stream = before
        _bound = None
        _settle_threshold()
        root.handlers[:] = handlers
        root.setLevel(root_level)


def follow(take: Callable[[str], None], level: str, *, as_json: bool = False) -> Callable[[], None]:
    """Subscribe the callback `take` to all further log lines at this level or above. Return a function that
    unsubscribes.

    The callback runs on the thread that logs. It must be quick, and must not log. Raises ValueError for an invalid
    level.
    """
    global _subscribers
    subscriber = _Subscriber(LEVELS[parse_level(level)], as_json, take)
    _subscribers = (*_subscribers, subscriber)
    _settle_threshold()

    def leave() -> None:
        global _subscribers
        _subscribers = tuple(each for each in _subscribers if each is not subscriber)
        _settle_threshold()

    return leave


def subscribers() -> int:
    """Return the number of callbacks that are currently registered with `follow`."""
    return len(_subscribers)


@dataclass(frozen=True, slots=True, eq=False)
class _Subscriber:
    threshold: int
    as_json: bool
    take: Callable[[str], None]


def _settle_threshold() -> None:
    global _threshold
    _threshold = min([_own_threshold, *(subscriber.threshold for subscriber in _subscribers)])


def get(name: str) -> Log:
    """Return the logger for a part of the program."""
    return Log(name)


class Log:
    """The logger of one component. It is cheap to create, and calls below the configured log level cost almost
    nothing.
    """

    __slots__ = ("name",)

    def __init__(self, name: str) -> None:
        self.name = name

    def trace(self, event: str, **fields: object) -> None:
        if _threshold <= 5:
            self.write("trace", event, fields)

    def debug(self, event: str, **fields: object) -> None:
        if _threshold <= 10:
            self.write("debug", event, fields)

    def info(self, event: str, **fields: object) -> None:
        if _threshold <= 20:
            self.write("info", event, fields)

    def warn(self, event: str, **fields: object) -> None:
        if _threshold <= 30:
            self.write("warn", event, fields)

    def err(self, event: str, **fields: object) -> None:
        """Log an error. `exc_info=True`, or an exception, adds the traceback."""
        self.write("err", event, fields)

    def requested(self, event: str, **fields: object) -> None:
        """Log a line that an operator has asked for. It has the level info, but no log level hides it."""
        self.write("info", event, {**fields, _REQUESTED: True})

    def write(self, level: str, event: str, fields: Mapping[str, object]) -> None:
        if LEVELS[level] < _threshold and _REQUESTED not in fields:
            return
        global _bound
        if _bound is None:
            _bound = _structlog()
        try:
            _bound.emit(level, self.name, event, fields)
        except OSError, ValueError:  # a closed or full stderr must not take the program down
            pass


class RateLimited:
    """A rate-limited logger. For each event and key, it writes at most one line every `interval_s` seconds.

    The next line that is written says how many were suppressed. Use this logger for events that an untrusted client can
    cause at will: rejected handshakes, bad frames, unreachable peers.
    """

    KEYS_MAX = 256

    def __init__(self, log: Log, interval_s: float = 10.0, *, now: Callable[[], float] = time.monotonic) -> None:
        self._log = log
        self._interval_s = interval_s
        self._now = now
        # key -> [time of its last line, held back since]
        self._last: LimitedMap[str, list[float]] = LimitedMap(self.KEYS_MAX)

    def info(self, event: str, *, key: str = "", **fields: object) -> bool:
        return self.write("info", event, key, fields)

    def warn(self, event: str, *, key: str = "", **fields: object) -> bool:
        """Log a warning unless it is suppressed. Return whether it was written."""
        return self.write("warn", event, key, fields)

    def err(self, event: str, *, key: str = "", **fields: object) -> bool:
        return self.write("err", event, key, fields)

    def write(self, level: str, event: str, key: str, fields: dict[str, object]) -> bool:
        name = f"{event}\0{key}"
        now = self._now()
        last = self._last.get(name)
        if last is not None and now - last[0] < self._interval_s:
            last[1] += 1
            return False
        if last is not None and last[1]:
            fields["held_back"] = int(last[1])
        self._last[name] = [now, 0]
        self._log.write(level, event, fields)
        return True


def redact(value: object, name: str = "") -> object:
    """Return `value` with its secrets hidden: fields that are named like secrets, and private keys."""
    if name and _is_secret(name):
        return _HIDDEN if value not in ("", None, b"") else value
    if isinstance(value, str):
        return _HIDDEN if "PRIVATE KEY-----" in value else value
    if isinstance(value, (bytes, bytearray)):
        return _HIDDEN if b"PRIVATE KEY-----" in value else value
    if isinstance(value, Mapping):
        return {k: redact(v, str(k)) for k, v in value.items()}
    if isinstance(value, (list, tuple)):
        return [redact(v) for v in value]
    return value


def _is_secret(name: str) -> bool:
    lowered = name.lower().replace("-", "_")
    if lowered in _PUBLIC_NAMES:
        return False
    return lowered in _SECRET_NAMES or lowered.startswith(_SECRET_PREFIXES) or lowered.endswith(_SECRET_SUFFIXES)


# -- structlog, from the first line on -------------------------------------------------------------------------------


class _Emitter(Protocol):
    def emit(self, level: str, name: str, event: str, fields: Mapping[str, object]) -> None: ...


def _structlog() -> _Emitter:
    from structlog import BoundLoggerBase, DropEvent
    from structlog.processors import ExceptionRenderer, TimeStamper

    class Bound(BoundLoggerBase):
        def emit(self, level: str, name: str, event: str, fields: Mapping[str, object]) -> None:
            self._proxy_to_logger("msg", event, **{**fields, "level": level, "logger": name})

    class Stream:
        def msg(self, line: str) -> None:
            stream = _stream or sys.stderr
            stream.write(line + "\n")  # one write, so that lines of several processes do not mix
            stream.flush()

    def tell(_logger: object, _method: str, fields: MutableMapping[str, object]) -> str:
        """Pass the line to each `follow` callback in that callback's format, and return the line for standard error."""
        level_name = str(fields["level"])
        level = LEVELS[level_name]
        is_requested = fields.pop(_REQUESTED, False)
        lines = dict[bool, str]()
        for subscriber in _subscribers:
            if level >= subscriber.threshold:
                if subscriber.as_json not in lines:
                    lines[subscriber.as_json] = _render(dict(fields), subscriber.as_json)
                subscriber.take(lines[subscriber.as_json])
        if level < _own_threshold and not is_requested:
            raise DropEvent
        line = _render(fields, _json)
        for copy in _copies:
            copy(level_name, line)
        return line

    return Bound(
        Stream(),
        processors=[
            _redact_fields,
            TimeStamper(fmt="%Y-%m-%dT%H:%M:%S.%fZ", utc=True),
            ExceptionRenderer(lambda exc_info: format_traceback(exc_info[1])),
            _bound_fields,
            tell,
        ],
        context={},
    )


def _redact_fields(_logger: object, _method: str, fields: Mapping[str, object]) -> dict[str, object]:
    return {k: v if k in ("event", "level", "logger", "exc_info") else redact(v, k) for k, v in fields.items()}


def _bound_fields(_logger: object, _method: str, fields: Mapping[str, object]) -> dict[str, object]:
    return {k: _cut(v, TRACE_CHARS_MAX if k == "exception" else VALUE_CHARS_MAX) for k, v in fields.items()}


def _cut(value: object, chars_max: int) -> object:
    """Shorten a long value to its start and end, because errors may quote untrusted input."""
    if isinstance(value, (dict, list, tuple, bytes)):
        text = str(value) if len(str(value)) > chars_max else ""
    else:
        text = value if isinstance(value, str) else ""
    if len(text) <= chars_max:
        return value
    half = chars_max // 2
    return f"{text[:half]} [… {len(text) - 2 * half} characters …] {text[-half:]}"


def _dropped_notice(lines: int) -> str:
    now = time.time()
    at = f"{time.strftime('%Y-%m-%dT%H:%M:%S', time.gmtime(now))}.{int(now * 1000) % 1000:03d}"
    return _render(
        {"level": "warn", "logger": "log", "timestamp": at, "event": log_queue.DROPPED, "lines": lines}, _json
    )


def _render(fields: MutableMapping[str, object], as_json: bool) -> str:
    return _render_json(fields) if as_json else _render_text(fields)


def _render_text(fields: MutableMapping[str, object]) -> str:
    level = str(fields.pop("level"))
    name = fields.pop("logger")
    at = str(fields.pop("timestamp"))
    event = fields.pop("event")
    trace = fields.pop("exception", None)
    line = f"{at[:23]}Z {_TAGS[level]} {name}: {_one_line(str(event))}"
    if fields:
        line += ": " + " ".join(f"{k}={_text(v)}" for k, v in fields.items())
    return f"{line}\n{escape_block(str(trace))}" if trace else line


def _render_json(fields: MutableMapping[str, object]) -> str:
    level = str(fields.pop("level"))
    name = fields.pop("logger")
    at = str(fields.pop("timestamp"))
    head = {
        "@level": _JSON_NAMES.get(level, level),
        "@message": str(fields.pop("event")),
        "@module": name,
        "@timestamp": at[:23] + "Z",
    }
    return escape_json(json.dumps({**head, **fields}, default=_plain, ensure_ascii=False))


def _text(value: object) -> str:
    if isinstance(value, str):
        plain = value and value.isprintable() and not set(value) & set(' "=')
        return value if plain else escape_json(json.dumps(value, ensure_ascii=False))
    if isinstance(value, (dict, list)):
        return escape_json(json.dumps(value, default=_plain, ensure_ascii=False))
    return _one_line(_plain(value) if isinstance(value, bytes) else str(value))


def _one_line(text: str) -> str:
    """Escape the characters that could forge a second line or control a terminal."""
    if text.isprintable():
        return text
    return "".join(c if c.isprintable() else repr(c)[1:-1] for c in text)


def _plain(value: object) -> str:
    return value.decode("utf-8", "backslashreplace") if isinstance(value, bytes) else str(value)


class _Foreign(logging.Handler):
    """Routes the warnings of asyncio, aiohttp and other libraries into our log."""

    def emit(self, record: logging.LogRecord) -> None:
        if record.levelno >= logging.ERROR:
            level = "err"
        elif record.levelno >= logging.WARNING:
            level = "warn"
        else:
            level = "info"
        fields = {"exc_info": record.exc_info} if record.exc_info else {}
        message = record.getMessage()
        if record.exc_info:  # asyncio adds the exception's message, and the arguments of the callback
            message = message.partition("\n")[0].partition("(")[0]
        Log(record.name).write(level, message, fields)
