"""gzip compression of larger response bodies, for clients that accept it.

Many clients get the same body, so compressed bodies are cached, up to a size limit. Large bodies are compressed in a
thread. The response cache of `agent/http/fast_path/fast_reads.py` stores a response after compression.
"""

import asyncio
import zlib

from rostra.agent.http.routing import Response
from rostra.runtime.caches.limited_map import LimitedMap

#: Smaller ones fit in a few packets anyway.
BYTES_MIN = 4096
#: Compressing larger ones would hold the loop.
INLINE_BYTES = 16 << 10
KEPT_BYTES_MAX = 8 << 20


class Compression:
    def __init__(self, *, kept_bytes_max: int = KEPT_BYTES_MAX) -> None:
        #: (body, compressed body) by id(body), which the entry keeps alive.
        self.kept = LimitedMap[int, tuple[bytes, bytes]](kept_bytes_max, lambda bodies: sum(map(len, bodies)))

    async def apply(self, response: Response, accepted: str) -> None:
        """Compress the response's body if it is large enough and `accepted` (`Accept-Encoding`) allows gzip."""
        body = response.body
        if len(body) < BYTES_MIN or "Content-Encoding" in response.headers:
            return
        response.headers = {**response.headers, "Vary": "Accept-Encoding"}
        if not accepts_gzip(accepted):
            return
        kept = self.kept.get(id(body))
        if kept is None:
            small = _gzip(body) if len(body) <= INLINE_BYTES else await asyncio.to_thread(_gzip, body)
            if len(body) + len(small) <= self.kept.limit // 2:
                self.kept[id(body)] = body, small
        else:
            small = kept[1]
            self.kept.move_to_end(id(body))
        response.body = small
        response.headers["Content-Encoding"] = "gzip"


def accepts_gzip(accepted: str) -> bool:
    """Return whether an `Accept-Encoding` header lists gzip without `q=0`."""
    for part in accepted.split(","):
        name, _, q = part.partition(";")
        if name.strip().lower() == "gzip":
            value = q.strip().removeprefix("q=").strip()
            return not value or value.strip("0.") != ""
    return False


def _gzip(body: bytes) -> bytes:
    worker = zlib.compressobj(level=1, wbits=31)
    return worker.compress(body) + worker.flush()
