"""Serves the web UI's files. They contain no cluster data, so they need no token.

The first request loads all files into a dictionary. A request's path is used only as a key into that dictionary, and
never reaches the file system.
"""

import asyncio
import gzip
import hashlib
import re
from collections.abc import Mapping
from pathlib import Path
from typing import NamedTuple

from rostra.agent.http.protocol.compression import accepts_gzip
from rostra.agent.http.routing import Response, text_response

STATIC = Path(__file__).parents[2] / "ui/static"
_TYPES = {".html": "text/html", ".js": "text/javascript", ".css": "text/css", ".svg": "image/svg+xml"}
#: A URL of Consul's UI. It may contain dots, in the name of a node or a key, and still names no file.
_CONSUL_URL = re.compile(r"/ui/(?:[_~][^/]+/)*[^/.]+/(?:services|nodes|kv|intentions|acls|routing-config)/")
_HEADERS = {
    # With trusted types and no policy, the browser never turns text into markup.
    "Content-Security-Policy": "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self';"
    " connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none';"
    " require-trusted-types-for 'script'; trusted-types 'none'",
    "X-Content-Type-Options": "nosniff",
    "Referrer-Policy": "no-referrer",
    "Cache-Control": "no-cache",  # modules of two versions must not meet after an upgrade
    "Vary": "Accept-Encoding",
}


class _File(NamedTuple):
    plain: bytes
    packed: bytes
    headers: dict[str, str]


class StaticFiles:
    def __init__(self) -> None:
        self._files: dict[str, _File] = {}
        self._reading = asyncio.Lock()

    async def answer(self, path: str, asked: Mapping[str, str]) -> Response:
        """Serve the web UI's file for a path below `/ui/`, or redirect `/` and `/ui` to `/ui/`.

        `asked` holds the request's headers.
        """
        if not path.startswith("/ui/"):
            return Response(302, b"", {"Location": "/ui/"})
        async with self._reading:
            self._files = self._files or await asyncio.to_thread(_read)
        is_view = "." not in path or _CONSUL_URL.match(path)
        file = self._files.get("index.html" if is_view else path.removeprefix("/ui/"))
        if file is None:
            return text_response("the web UI has no such file", status=404)
        cached_tags = ",".join(value for name, value in asked.items() if name.lower() == "if-none-match")
        if cached_tags == "*" or file.headers["ETag"].removeprefix("W/") in cached_tags:
            return Response(304, b"", dict(file.headers))
        if accepts_gzip(asked.get("Accept-Encoding", "")):
            return Response(200, file.packed, file.headers | {"Content-Encoding": "gzip"})
        return Response(200, file.plain, dict(file.headers))


def _read() -> dict[str, _File]:
    files = {}
    for path in filter(Path.is_file, STATIC.rglob("*")):
        plain = path.read_bytes()
        kind = _TYPES.get(path.suffix, "text/plain")
        own = {"Content-Type": f"{kind}; charset=utf-8", "ETag": f'W/"{hashlib.sha256(plain).hexdigest()[:16]}"'}
        files[str(path.relative_to(STATIC))] = _File(plain, gzip.compress(plain), _HEADERS | own)
    return files
