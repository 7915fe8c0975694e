"""Finds the defect for which Envoy rejects an application's HTTP/1 response, for `rostra mesh check`."""

import re
from collections import defaultdict
from io import BufferedReader

from rostra.mesh.proxy_limits import HEADERS_MAX, RESPONSE_HEADERS_KB

#: How much of a response's headers is examined.
LINES_MAX = 2000
LINE_BYTES_MAX = 1 << 19
_TOKEN = re.compile(r"[!#$%&'*+.^_`|~0-9a-z-]+")


def http1_defect(response: BufferedReader) -> str:
    """Read a response up to its first chunk size. Return what is wrong with it, or "". Raises OSError.

    Envoy itself reports only `protocol_error`. Header values are not quoted, because they may be secret.
    """
    if not b"HTTP/".startswith(response.peek(5)[:5].lstrip()):
        return "it is not HTTP/1; the application may expect TLS, HTTP/2 or another protocol"
    lines = (_line(response) for _ in range(LINES_MAX))
    while first := next(lines, ""):
        if not (status := re.match(r"HTTP/\d\.\d +([1-9]\d\d)(?: |$)", first)):
            return "its status line is invalid"
        headers: defaultdict[str, list[str]] = defaultdict(list)
        sizes = []
        while line := next(lines, ""):
            sizes.append(len(line))
            if len(sizes) > HEADERS_MAX:
                return f"it has more than the limit of {HEADERS_MAX:,} headers"
            if sum(sizes) > RESPONSE_HEADERS_KB << 10:
                return f"its headers exceed the limit of {RESPONSE_HEADERS_KB} KiB"
            name, colon, value = line.lower().partition(":")
            if line[0] in " \t":  # Envoy accepts a folded line
                continue
            if not colon:
                return "a header line has no colon"
            if not _TOKEN.fullmatch(name):
                return f"the header name {line[: len(name)][:64]!a} has an invalid character"
            if re.search(r"[\x00-\x08\x0b\x0c\x0e-\x1f\x7f]", value):
                return f"the header {name[:64].title()} has a control character"
            headers[name].append(value.strip())
        if int(status[1]) >= 200:
            return _framing(int(status[1]), headers["transfer-encoding"], headers["content-length"], response)
    return ""


def _framing(status: int, encodings: list[str], lengths: list[str], body: BufferedReader) -> str:
    if len(encodings) > 1:
        return "the header Transfer-Encoding is repeated"
    if len(lengths) > 1:
        return "the header Content-Length is repeated"
    if encodings and lengths:
        return "it has both Transfer-Encoding and Content-Length"
    if encodings not in ([], ["chunked"]):
        return "its Transfer-Encoding is not `chunked`"
    if lengths and not re.fullmatch("[0-9]+", lengths[0]):
        return "its Content-Length is not a number"
    if status == 204 and (encodings or lengths not in ([], ["0"])):
        return f"it has the status 204, but also {'Transfer-Encoding' if encodings else 'Content-Length'}"
    if encodings and status != 304 and not re.fullmatch(r"[0-9a-fA-F]*\s*(;.*)?", _line(body)):
        return "it has `Transfer-Encoding: chunked`, but its body is not chunked"
    return ""


def _line(response: BufferedReader) -> str:
    return response.readline(LINE_BYTES_MAX).decode("latin-1").rstrip("\r\n")
