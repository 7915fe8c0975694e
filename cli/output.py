"""The output layer, which prints everything that a command writes.

Names, tags, keys and error messages are untrusted input. On a terminal and on stderr, each argument of `say` and `note`
is therefore one line, with its control characters and line breaks made visible. If stdout is a pipe or a file, `say`
writes text unchanged. Text of several lines comes from `columns`, `as_json`, `joined` or `block`, which return
`Escaped`. No other module of the CLI uses `sys.stdout` or `sys.stderr`. Tables have Consul's layout, so that scripts
which cut columns keep working.
"""

import io
import os
import re
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager

from rostra.runtime.observability.escape import escape, escape_block, escape_json

_progress = ""
#: Within `despite_output_errors`: the errors of writes to stdout so far.
_deferred: list[OSError] | None = None
_STYLES = {"green": 32, "yellow": 33, "red": 31, "bold": 1, "dim": 2}


class OutputError(Exception):
    """Stdout cannot be written, for example because its disk is full. A closed pipe raises BrokenPipeError instead."""


class Escaped(str):
    """Text that is safe to print as it is. Any string operation on it gives a plain `str`, which is escaped again."""

    #: The text before it was escaped, which a pipe or file gets. None if it is the same.
    original: str | None = None


class _Painted(Escaped):
    """Escaped text between colour codes. `width` is its length without them."""

    width: int


# -- formatting --------------------------------------------------------------------------------------------------------


def _with_original(escaped: str, original: str) -> Escaped:
    text = Escaped(escaped)
    text.original = original
    return text


def _original(text: str) -> str:
    return (text.original or text) if isinstance(text, Escaped) else text


def joined(lines: Iterable[str], separator: str = "\n") -> Escaped:
    """Escape each item as one line, unless it is `Escaped`, and join them."""
    items = list(lines)
    escaped = separator.join(item if isinstance(item, Escaped) else escape(item) for item in items)
    return _with_original(escaped, separator.join(map(_original, items)))


def block(text: str) -> Escaped:
    """Escape text whose own line breaks and tabs are to be shown, such as ACL rules or a certificate."""
    return _with_original(escape_block(text), text)


def tabbed(text: str) -> Escaped:
    """Escape text as one line, but keep its tabs.

    Use this only at the end of a line, where a tab cannot shift a later column.
    """
    return joined(text.split("\t"), "\t")


def paint(text: str, style: str) -> Escaped:
    """Escape text, and give it a style if stdout is a terminal and NO_COLOR is not set.

    `style` is "green" (good), "yellow" (warning), "red" (failure), "bold" or "dim". Pass the result to `say`, `joined`
    or `columns`: an f-string would have its colour codes escaped.
    """
    code = _STYLES[style]
    plain = escape(text)
    if not is_terminal() or os.environ.get("NO_COLOR") or os.environ.get("TERM") == "dumb":
        return _with_original(plain, text)
    painted = _Painted(f"\x1b[{code}m{plain}\x1b[0m")
    painted.width = len(plain)
    return painted


def diff_line(line: str) -> str:
    """Colour a line of a unified diff."""
    style = "bold" if line.startswith(("+++ ", "--- ")) else {"+": "green", "-": "red", "@": "dim"}.get(line[:1])
    return paint(line, style) if style else line


def columns(rows: Sequence[Sequence[str]]) -> Escaped:
    """Format a table: two spaces between columns, the last one not padded. A cell may come from `paint`."""
    cells = [[cell if isinstance(cell, _Painted) else escape(cell) for cell in row] for row in rows]
    return _with_original(_aligned(cells), _aligned([list(map(_original, row)) for row in rows]))


def _aligned(cells: Sequence[Sequence[str]]) -> str:
    widths = [max(_width(row[i]) for row in cells) for i in range(len(cells[0]))]
    return "\n".join(
        "  ".join([*(c + " " * (w - _width(c)) for c, w in zip(row[:-1], widths)), row[-1]]) for row in cells
    )


def _width(cell: str) -> int:
    return cell.width if isinstance(cell, _Painted) else len(cell)


def wide_columns(rows: Sequence[tuple[str, str]]) -> Escaped:
    """Format two columns with six spaces between them."""
    width = max(len(escape(name)) for name, _value in rows) + 6
    return joined(joined([name, " " * (width - len(escape(name))), value], "") for name, value in rows)


def as_json(value: object, indent: int | str | None = None, *, ensure_ascii: bool = False) -> Escaped:
    """Format a value as JSON, escaping control characters and, with `ensure_ascii`, all non-ASCII characters."""
    import json

    return json_text(json.dumps(value, indent=indent, ensure_ascii=ensure_ascii))


def tabbed_json(value: object) -> Escaped:
    return as_json(value, "\t")


def json_text(document: str) -> Escaped:
    """Escape a JSON document that is already encoded, without changing its value."""
    return block(escape_json(document))


def pairs(values: Mapping[str, str], separator: str = ", ") -> str:
    """Format a mapping as `a=1, b=2`, sorted by key."""
    return separator.join(f"{key}={value}" for key, value in sorted(values.items()))


# -- printing ----------------------------------------------------------------------------------------------------------


def say(*lines: str) -> None:
    """Print lines of the command's result to stdout. Without arguments, print an empty line."""
    progress("")
    text = joined(lines) if is_terminal() else "\n".join(map(_original, lines))
    if text.isascii() or not re.search("[\udc80-\udcff]", text):
        _to_stdout(sys.stdout.write, f"{text}\n")
        return
    try:  # these surrogates stand for bytes that are not UTF-8
        data = text.encode(errors="surrogateescape")
    except UnicodeEncodeError:  # other surrogates have no encoding
        data = text.encode(errors="backslashreplace")
    say_raw(data + b"\n")


def note(*lines: str) -> None:
    """Print warnings, hints or errors to stderr."""
    progress("")
    flush()
    try:
        sys.stderr.write(f"{joined(lines)}\n")
    except OSError:
        if _deferred is None:
            raise
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stderr.fileno())


def warn(*warnings: str) -> None:
    """Print each warning to stderr, as a line that starts with `Warning:`. Without arguments, print nothing."""
    for warning in warnings:
        note(f"Warning: {warning}")


def say_raw(data: bytes) -> None:
    """Write bytes to stdout without escaping. Use this only for a value that the user has requested by its key."""
    flush()
    _to_stdout(sys.stdout.buffer.write, data)


def progress(text: str) -> None:
    """Show a line of progress on stderr, if stderr is a terminal.

    The line is erased as soon as anything else is printed, or when `text` is "".
    """
    global _progress
    if text != _progress and sys.stderr.isatty() and os.environ.get("TERM") != "dumb":
        _progress = text
        sys.stderr.write(f"\r\033[K{escape(text)[: _terminal_width() - 1]}")  # a wrapped line could not be erased
        sys.stderr.flush()


def _terminal_width() -> int:
    try:
        return os.get_terminal_size(sys.stderr.fileno()).columns or 80
    except OSError, ValueError:
        return 80


def clear_screen() -> None:
    """Clear the screen, if stdout is a terminal."""
    if is_terminal():
        say(Escaped("\x1b[H\x1b[J"))


def is_terminal() -> bool:
    return sys.stdout.isatty()


def flush() -> None:
    """Flush stdout. Call this before a command waits, or before it starts a program that shares stdout."""
    _to_stdout(sys.stdout.flush)


def _to_stdout(operation: Callable[..., object], *data: str | bytes) -> None:
    try:
        operation(*data)
    except OSError as e:
        if _deferred is not None:
            _deferred.append(e)
            discard_output()
        elif isinstance(e, BrokenPipeError):
            raise
        else:
            raise _output_error(e) from None


def _output_error(error: OSError) -> OutputError:
    return OutputError(f"cannot write to stdout: {error.strerror or error}")


@contextmanager
def despite_output_errors() -> Iterator[None]:
    """Defer stdout write errors until the block ends, for a command that must not stop halfway.

    At the end of the block, a closed pipe causes a warning, and any other error raises OutputError.
    """
    global _deferred
    errors: list[OSError] = []
    _deferred = errors
    try:
        yield
    finally:
        flush()
        if errors and isinstance(errors[0], BrokenPipeError):
            warn("stdout was closed, so the rest of the output was discarded, including any token in it.")
        _deferred = None
    if errors and not isinstance(errors[0], BrokenPipeError):
        raise _output_error(errors[0])


def open_standard_files() -> None:
    """Open /dev/null in place of a closed stdin, stdout or stderr, so that no later file gets that descriptor.

    Also set the output encoding to UTF-8, like that of paths and names, regardless of PYTHONIOENCODING.
    """
    while (fd := os.open(os.devnull, os.O_RDWR)) < 3:
        os.set_inheritable(fd, True)
    os.close(fd)
    sys.stdout = sys.stdout or open(1, "w", closefd=False)  # noqa: SIM115
    sys.stderr = sys.stderr or open(2, "w", closefd=False)  # noqa: SIM115
    for file in (sys.stdout, sys.stderr):
        if isinstance(file, io.TextIOWrapper):
            file.reconfigure(encoding="utf-8", errors="backslashreplace")


def discard_output() -> None:
    """Point stdout at /dev/null after a write has failed: Python flushes it once more at exit."""
    os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
