"""Read the files and secrets that users supply, for the CLI, the agent, the proxies and `rostra.connect`.

Text may be UTF-8, UTF-16 or UTF-32, with or without a byte order mark, and with any line ends: callers get it as if it
were clean UTF-8. Every function has a size limit and stops reading there, so endless input costs bounded memory. Every
failure is an `InputError` that names the file and never repeats a secret. The name `-` stands for standard input.

Every command imports this module, so it imports little at start.
"""

import io
import sys
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from functools import partial
from itertools import count

from rostra.runtime.process import syscalls

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any

STDIN = "-"
#: The default limit of a text file, and of one line of a file that is read line by line.
TEXT_CHARS_MAX = 16 << 20
SECRET_CHARS_MAX = 64 << 10

_CHAR_BYTES_MAX = 4


class InputError(ValueError):
    """A file or secret cannot be used. `str(e)` is `where: reason`, and `where` is `name[:line[:column]]`.

    `name` is empty for text that was given as an argument.
    """

    def __init__(self, name: str, reason: str, line: int = 0, column: int = 0) -> None:
        position = [(word, number) for word, number in (("line", line), ("column", column)) if number]
        if name:
            where = ":".join(["stdin" if name == STDIN else name, *(str(number) for _, number in position)])
        else:
            where = ", ".join(f"{word} {number}" for word, number in position)
        super().__init__(f"{where}: {reason}" if where else reason)
        self.where = where
        self.reason = reason


def read_bytes(name: str, bytes_max: int) -> bytes:
    """Return the content of a binary file, unchanged."""
    data = _first_bytes(name, bytes_max + 1)
    if len(data) > bytes_max:
        raise InputError(name, f"it has more than {bytes_max} bytes")
    return data


def read_text(name: str, chars_max: int = TEXT_CHARS_MAX) -> str:
    """Return the content of a text file, without a byte order mark and with LF as the line end."""
    bytes_max = _CHAR_BYTES_MAX * (chars_max + 1)
    data = _first_bytes(name, bytes_max + 1)
    if len(data) > bytes_max or len(text := decode_text(data, name)) > chars_max:
        raise InputError(name, f"it has more than {chars_max} characters")
    return text


def decode_text(data: bytes, name: str = "") -> str:
    """Like `read_text`, for bytes that are already in memory."""
    with _decoding(name):
        return _without_nul(name, _as_text(io.BufferedReader(io.BytesIO(data))).read())


def decode_lossily(data: bytes) -> str:
    """Like `decode_text`, but refuse nothing: an invalid byte becomes U+FFFD."""
    return _as_text(io.BufferedReader(io.BytesIO(data)), errors="replace").read()


def read_lines(name: str, line_chars_max: int = TEXT_CHARS_MAX) -> Iterator[str]:
    """Yield the lines of a text file of any length as they arrive, without their line ends."""
    with _opened(name) as file:
        text = _as_text(file)
        try:
            for number in count(1):
                with _decoding(name, number):
                    line = text.readline(line_chars_max + 1)
                if not line:
                    return
                if len(line := line.removesuffix("\n")) > line_chars_max:
                    raise InputError(name, f"the line has more than {line_chars_max} characters", number)
                yield _without_nul(name, line, number)
        finally:
            text.detach()  # standard input stays open


def read_json(name: str, chars_max: int = TEXT_CHARS_MAX) -> Any:
    """Return the value in a JSON file."""
    return parse_json(read_text(name, chars_max), name)


def parse_json(text: str, name: str = "") -> Any:
    """Return the value in JSON text. Depth, numbers and surrogates are limited as in `runtime/parsing/hcl.py`."""
    import json

    from rostra.runtime.parsing import hcl

    def number(kind: type, word: str) -> object:
        if problem := hcl.number_problem(word):
            raise InputError(name, problem)
        return kind(word)

    def constant(word: str) -> None:
        raise InputError(name, f"{word} is not a number that JSON allows")

    if not text.strip():
        raise InputError(name, "it is empty")
    try:
        value = json.loads(
            text, parse_int=partial(number, int), parse_float=partial(number, float), parse_constant=constant
        )
        json.dumps(value, ensure_ascii=False).encode()  # fails for half of a surrogate pair
    except json.JSONDecodeError as e:
        raise InputError(name, e.msg, e.lineno, e.colno) from None
    except UnicodeEncodeError:
        raise InputError(name, hcl.LONE_SURROGATE) from None
    except RecursionError:
        raise InputError(name, hcl.TOO_DEEP) from None
    if _depth(value) > hcl.NESTING_MAX:
        raise InputError(name, hcl.TOO_DEEP)
    return value


def _depth(value: object) -> int:
    """Return how many lists and objects are nested in a JSON value."""
    level = [value]
    depth = 0
    while containers := [one for one in level if isinstance(one, list | dict)]:
        level = [item for one in containers for item in (one.values() if isinstance(one, dict) else one)]
        depth += 1
    return depth


def read_secret(name: str) -> str:
    """Return the token in a file, or "" if the file is empty.

    From standard input only the first line is read, so that a user can paste the token and press Enter.
    """
    if name == STDIN:
        return clean_secret(next(read_lines(name, SECRET_CHARS_MAX), ""), name)
    return clean_secret(read_text(name, SECRET_CHARS_MAX), name)


def clean_secret(text: str, source: str) -> str:
    """Return a token without the white space around it. `source` is the file, flag or variable that it comes from."""
    secret = text.strip().removeprefix("\ufeff").strip()
    if len(secret) > SECRET_CHARS_MAX:
        raise InputError(source, f"it has more than {SECRET_CHARS_MAX} characters")
    if "\n" in secret or "\r" in secret:
        raise InputError(source, "it has more than one line; give the token alone")
    if not secret.isprintable():
        raise InputError(source, "the token has a control character or an invisible character; copy it again")
    return secret


@contextmanager
def in_memory(pem: str) -> Iterator[str]:
    """Yield the path of an in-memory file (memfd) that contains `pem`."""
    with open(syscalls.memfd_create("pem"), "w", encoding="ascii") as file:
        file.write(pem)
        file.flush()
        yield f"/proc/self/fd/{file.fileno()}"


@contextmanager
def _opened(name: str) -> Iterator[io.BufferedReader[Any]]:
    """Open a file for reading bytes. An OSError in the block becomes an InputError."""
    if name == STDIN and sys.stdin is None:
        raise InputError(name, "it is closed")
    if "\0" in name:
        raise InputError(name, "it is not a valid file name")
    try:
        with nullcontext(sys.stdin.buffer) if name == STDIN else open(name, "rb") as file:
            yield file  # type: ignore[misc]  # stdin is buffered too
    except OSError as e:
        raise InputError(name or '""', e.strerror or str(e)) from None
    except UnicodeEncodeError:
        raise InputError(name, "it is not a valid file name") from None


def _first_bytes(name: str, size: int) -> bytes:
    with _opened(name) as file:
        return file.read(size) or b""


def _as_text(file: io.BufferedReader[Any], errors: str = "strict") -> io.TextIOWrapper:
    """Decode a file. This is the only place where users' bytes become text."""
    import json

    return io.TextIOWrapper(file, json.detect_encoding(file.peek(_CHAR_BYTES_MAX)), errors)


@contextmanager
def _decoding(name: str, first_line: int = 1) -> Iterator[None]:
    """Report invalid bytes in the block as an InputError with their line."""
    try:
        yield
    except UnicodeDecodeError as e:
        if e.encoding == "utf-8":
            reason = f"not UTF-8 text: it has the byte {e.object[e.start]:#04x}; save it as UTF-8"
        else:
            reason = "not UTF-8 text, and not valid UTF-16 or UTF-32 either; save it as UTF-8"
        raise InputError(name, reason, first_line + e.object.count(b"\n", 0, e.start)) from None


def _without_nul(name: str, text: str, first_line: int = 1) -> str:
    if (at := text.find("\0")) >= 0:
        raise InputError(name, "it is not text: it has a NUL byte", first_line + text.count("\n", 0, at))
    return text
