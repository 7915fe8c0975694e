"""Completeness of HTTP responses, and reuse of their connection. test_probes.py tests how checks use them."""

import pytest

from rostra.wire.http.response import Response

OK = b"HTTP/1.1 200 OK\r\n"
CHUNKED = OK + b"Transfer-Encoding: chunked\r\n\r\n"


def read(stream: bytes, *, piece: int = 1, body_bytes_max: int = 100) -> Response:
    """Parse `stream` as a response after which the peer closes the connection."""
    response = Response(body_bytes_max, body_bytes_max=body_bytes_max, also=("x-own",))
    for at in range(0, len(stream), piece):
        response.feed(stream[at : at + piece])
        while response.step():
            pass
    response.end_of_stream()
    return response


@pytest.mark.parametrize("piece", [1, 1000])
@pytest.mark.parametrize(
    ("stream", "is_whole", "leaves_open"),
    [
        (OK + b"Content-Length: 4\r\n\r\nbody", True, True),
        (OK + b"Content-Length: 0\r\n\r\n", True, True),
        (OK + b"Content-Length: 4\r\nConnection: close\r\n\r\nbody", True, False),
        (b"HTTP/1.0 200 OK\r\nContent-Length: 4\r\n\r\nbody", True, False),
        (OK + b"\r\nbody", True, False),
        (OK + b"Content-Length: 5\r\n\r\nbody", False, False),
        (CHUNKED + b"4\r\nbody\r\n0\r\n\r\n", True, True),
        (CHUNKED + b"4\r\nbody\r\n0\r\nA: trailer\r\n\r\n", True, True),
        (CHUNKED + b"4\r\nbody\r\n0\r\n", False, False),
        (CHUNKED + b"4\r\nbody\r\n", False, False),
        (CHUNKED + b"4\r\nbody more\r\n0\r\n\r\n", False, False),
        (CHUNKED + b"x\r\n", False, False),
        (OK + b"Content-Length: 101\r\n\r\n" + b"x" * 101, False, False),
        (OK + b"\r\n" + b"x" * 101, False, False),
    ],
)
def test_response_is_complete_when_it_ends_as_announced(stream, is_whole, leaves_open, piece):
    response = read(stream, piece=piece)
    assert response.is_whole == is_whole
    assert response.leaves_open == leaves_open


def test_connection_with_surplus_bytes_is_not_reused():
    assert not read(OK + b"Content-Length: 4\r\n\r\nbodyHTTP/1.1 200 OK\r\n").leaves_open


def test_only_the_fields_that_are_wanted_are_kept():
    assert read(OK + b"X-Own: 1\r\nX-Other: 2\r\nContent-Length: 0\r\n\r\n").fields == {
        "x-own": "1",
        "content-length": "0",
    }
