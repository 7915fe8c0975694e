"""Read the files and secrets that users supply, for the CLI, the agent, the proxies and `rostra.connect`.

Text may be UTF-8, UTF-16 or UTF-32, with or without a byte order mark, and with any line ends: callers get it as if it
were clean UTF-8. Every function has a size limit and stops reading there, so endless input costs bounded memory. Every
failure is an `InputError` that names the file and never repeats a secret. The name `-` stands for standard input.

Every command imports this module, so it imports little at start.
"""

import codecs
import io
import re
import sys
from collections.abc import Generator, Iterator
from contextlib import closing, contextmanager, nullcontext

from rostra.runtime.process import syscalls

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any

STDIN = "-"
#: The default limit of a text file, and of one line of a file that is read line by line.
TEXT_CHARS_MAX = 16 << 20
SECRET_CHARS_MAX = 64 << 10

_CHUNK_BYTES = 1 << 16
#: A byte order mark, or else an ASCII character, tells the encoding. UTF-32 comes first: it begins like UTF-16.
_ENCODINGS = (
    (rb"\xff\xfe\0\0", "utf-32-le"),
    (rb"\0\0\xfe\xff", "utf-32-be"),
    (rb"\xff\xfe|[\t-~]\0", "utf-16-le"),
    (rb"\xfe\xff|\0[\t-~]", "utf-16-be"),
)
_JSON_WORD = r'"(?:[^"\\]++|\\.)*+"?|[\[\]{}]|NaN|-?Infinity|-?[0-9]++(?:\.[0-9]++)?(?:[eE][+-]?[0-9]++)?'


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
    data = bytearray()
    with closing(_chunks(name)) as chunks:
        for chunk in chunks:
            data += chunk
            if len(data) > bytes_max:
                raise InputError(name, f"it has more than {bytes_max} bytes")
    return bytes(data)


def read_text(name: str, chars_max: int = TEXT_CHARS_MAX) -> str:
    """Return the content of a text file, without a byte order mark and with LF as the line end."""
    return _joined(name, _checked(name, _decoded(_chunks(name))), chars_max)


def decode_text(data: bytes, name: str = "") -> str:
    """Like `read_text`, for bytes that are already in memory."""
    return "".join(_checked(name, _decoded(iter([data]))))


def read_lines(name: str, line_chars_max: int = TEXT_CHARS_MAX) -> Iterator[str]:
    """Yield the lines of a text file of any length as they arrive, without their line ends."""
    rest = ""
    number = 1
    for piece in _checked(name, _decoded(_chunks(name))):
        lines = piece.split("\n")
        rest += lines[0]
        for following in lines[1:]:
            if len(rest) > line_chars_max:
                break
            yield rest
            rest = following
            number = number + 1
        if len(rest) > line_chars_max:
            raise InputError(name, f"the line has more than {line_chars_max} characters", number)
    if rest:
        yield rest


def read_json(name: str, chars_max: int = TEXT_CHARS_MAX) -> Any:
    """Return the value in a JSON file."""
    return parse_json(read_text(name, chars_max), name)


def parse_json(text: str, name: str = "") -> Any:
    """Return the value in JSON text. Depth, numbers and surrogates are limited as in `runtime/parsing/hcl.py`."""
    import json

    from rostra.runtime.parsing import hcl

    def error(at: int, reason: str) -> InputError:
        return InputError(name, reason, text.count("\n", 0, at) + 1, at - text.rfind("\n", 0, at))

    if not text.strip():
        raise InputError(name, "it is empty")
    depth = 0
    for token in re.finditer(_JSON_WORD, text):
        word = token[0]
        problem = ""
        if word[0] == '"':
            if "\\ud" in word or "\\uD" in word:
                escapes = re.finditer(r"(?i)\\ud[89ab]..\\ud[c-f]..|(\\ud[89a-f]..)|\\.", word)
                problem = hcl.LONE_SURROGATE if any(one[1] for one in escapes) else ""
        elif word in "[{":
            depth += 1
            problem = hcl.TOO_DEEP if depth > hcl.NESTING_MAX else ""
        elif word in "]}":
            depth -= 1
        elif word in ("NaN", "Infinity", "-Infinity"):
            problem = f"{word} is not a number that JSON allows"
        else:
            problem = hcl.number_problem(word)
        if problem:
            raise error(token.start(), problem)
    try:
        return json.loads(text)
    except json.JSONDecodeError as e:
        raise error(e.pos, e.msg) from None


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


def ascii_text(data: bytes) -> str:
    """Like `decode_text`, but drop all characters other than ASCII, and refuse nothing."""
    return "".join(_decoded(iter([data]))).encode("ascii", "ignore").decode()


@contextmanager
def in_memory(pem: str) -> Iterator[str]:
    """Yield the path of an in-memory file (memfd) that contains `pem`."""
    with open(syscalls.memfd_create("pem"), "w", encoding="ascii") as file:
        file.write(pem)
        file.flush()
        yield f"/proc/self/fd/{file.fileno()}"


def _chunks(name: str) -> Generator[bytes]:
    """Yield the bytes of a file as they arrive."""
    if name == STDIN and sys.stdin is None:
        raise InputError(name, "it is closed")
    try:
        with nullcontext(sys.stdin.buffer) if name == STDIN else open(name, "rb") as file:
            while chunk := file.read1(_CHUNK_BYTES):  # type: ignore[union-attr]  # stdin is buffered too
                yield chunk
    except OSError as e:
        raise InputError(name or '""', e.strerror or str(e)) from None
    except ValueError:
        raise InputError(name, "it is not a valid file name") from None


def _decoded(chunks: Iterator[bytes]) -> Iterator[str]:
    """Detect the encoding of the chunks, and yield their text. Invalid bytes become surrogates."""
    head = b""
    while len(head) < 4 and head != b"\n" and (chunk := next(chunks, b"")):
        head += chunk
    encoding = next((name for start, name in _ENCODINGS if re.match(start, head)), "utf-8")
    errors = "surrogateescape" if encoding == "utf-8" else "surrogatepass"
    decoder = io.IncrementalNewlineDecoder(codecs.getincrementaldecoder(encoding)(errors), translate=True)
    try:
        yield decoder.decode(head).lstrip("\ufeff")
        for chunk in chunks:
            yield decoder.decode(chunk)
        yield decoder.decode(b"", final=True)
    except UnicodeDecodeError:
        yield "\ud800"


def _checked(name: str, pieces: Iterator[str]) -> Iterator[str]:
    """Yield the decoded pieces of a file. Raises InputError at the first NUL or invalid byte."""
    line = 1
    for piece in pieces:
        if ("\0" in piece or not piece.isascii()) and (wrong := re.search(r"[\x00\ud800-\udfff]", piece)):
            if wrong[0] == "\0":
                reason = "it is not text: it has a NUL byte"
            elif "\udc80" <= wrong[0] <= "\udcff":
                reason = f"not UTF-8 text: it has the byte {ord(wrong[0]) & 0xFF:#04x}; save it as UTF-8"
            else:
                reason = "not UTF-8 text, and not valid UTF-16 or UTF-32 either; save it as UTF-8"
            raise InputError(name, reason, line + piece.count("\n", 0, wrong.start()))
        line += piece.count("\n")
        yield piece


def _joined(name: str, pieces: Iterator[str], chars_max: int) -> str:
    found = []
    size = 0
    for piece in pieces:
        size += len(piece)
        if size > chars_max:
            raise InputError(name, f"it has more than {chars_max} characters")
        found.append(piece)
    return "".join(found)
