"""One HTTP request from a server to a provider that an operator has named: of identities, or of certificates."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import closing
from urllib.parse import urlsplit

ANSWER_BYTES_MAX = 1 << 20
FETCH_S = 2.5


class Unreachable(Exception):
    """Why a provider gave no answer that counts."""


def fetch(url: str, ca_pem: str, headers: Mapping[str, str], posted: str | None = None) -> tuple[int, bytes]:
    """Status and body. It follows no redirects. Blocks. Raises Unreachable."""
    import http.client

    from rostra.runtime.client_tls import client_context

    try:
        parts = urlsplit(url)
        if parts.scheme not in ("http", "https") or not parts.hostname:
            raise Unreachable(f"{url[:200]!r} is no http:// or https:// address")
        if parts.scheme == "http":
            connection = http.client.HTTPConnection(parts.hostname, parts.port or 80, timeout=FETCH_S)
        else:
            tls = client_context(ca_pem=ca_pem)
            connection = http.client.HTTPSConnection(parts.hostname, parts.port or 443, timeout=FETCH_S, context=tls)
        with closing(connection):
            target = (parts.path or "/") + (f"?{parts.query}" if parts.query else "")
            connection.request("GET" if posted is None else "POST", target, posted, dict(headers))
            answer = connection.getresponse()
            body = answer.read(ANSWER_BYTES_MAX + 1)
    except (OSError, ValueError, TypeError, http.client.HTTPException) as e:
        raise Unreachable(f"{url[:200]}: {e}") from None
    if len(body) > ANSWER_BYTES_MAX:
        raise Unreachable(f"{url[:200]}: it answers with more than {ANSWER_BYTES_MAX} bytes")
    return answer.status, body
