"""The forms in which editors and shells save the same text."""

import io
from collections.abc import Callable, Iterable
from types import SimpleNamespace

SAVED_AS: dict[str, Callable[[str], bytes]] = {
    "utf-8-bom": lambda text: text.encode("utf-8-sig"),
    "crlf": lambda text: text.replace("\n", "\r\n").encode(),
    "cr": lambda text: text.replace("\n", "\r").encode(),
    "powershell": lambda text: ("\ufeff" + text.replace("\n", "\r\n")).encode("utf-16-le"),
    "utf-16-be": lambda text: ("\ufeff" + text).encode("utf-16-be"),
    "utf-16-without-bom": lambda text: text.encode("utf-16-le"),
    "utf-32": lambda text: text.encode("utf-32"),
    "utf-32-without-bom": lambda text: text.encode("utf-32-le"),
}


def stdin_of(chunks: Iterable[bytes]) -> SimpleNamespace:
    """Return a stand-in for `sys.stdin` at which each chunk arrives by itself."""
    pending = iter(chunks)

    class Pipe(io.RawIOBase):
        rest = b""

        def readable(self):
            return True

        def readinto(self, buffer):
            data = self.rest or next(pending, b"")
            data, self.rest = data[: len(buffer)], data[len(buffer) :]
            buffer[: len(data)] = data
            return len(data)

    return SimpleNamespace(buffer=io.BufferedReader(Pipe()))
