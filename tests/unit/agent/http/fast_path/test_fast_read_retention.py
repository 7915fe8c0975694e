"""The fast path's cache does not keep responses that can never be sent again."""

from types import SimpleNamespace
from unittest.mock import PropertyMock

from multidict import CIMultiDict

from rostra.agent.http.fast_path.fast_reads import FastReads
from rostra.agent.http.protocol.parser import RequestHead
from rostra.agent.http.routing import Response
from rostra.runtime.observability.metrics import Metrics


def head_of(request: bytes) -> RequestHead:
    return RequestHead("GET", "/", CIMultiDict(), is_http_11=True, keep_alive=True, raw=request)


def remember(cache: FastReads, request: bytes) -> SimpleNamespace:
    """Cache a response, and return the query result that it was built from."""
    source = SimpleNamespace(valid=True)
    cache.remember(head_of(request), Response(fast_path=SimpleNamespace(source=source, mode="default")))
    return source


def test_invalid_responses_are_dropped_although_nobody_requests_them_again():
    cache = FastReads(SimpleNamespace(), Metrics())
    remember(cache, b"still valid")

    for number in range(1000):
        remember(cache, b"%d" % number).valid = False

    assert b"still valid" in cache.answers
    assert len(cache.answers) < 100
    assert cache.answers.size == sum(answer.cost for answer in cache.answers.values())


def test_dropping_invalid_responses_does_not_keep_idle_watches_alive():
    cache = FastReads(SimpleNamespace(), Metrics())
    valid = PropertyMock()
    watch = type("Moment", (), {"valid": valid})()
    cache.remember(head_of(b"cached"), Response(fast_path=SimpleNamespace(source=watch, mode="rights")))

    for number in range(100):
        remember(cache, b"%d" % number)

    valid.assert_not_called()
