"""Two applications with a tracing SDK in the mesh. A client without an SDK, web, calls cart, and cart calls stock."""

import json
import time
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

from tests.programs.site import NODE, PREFIX, RECEIVERS, WAIT_S, Site
from tests.support.mesh_entries import all_http, entry
from tests.support.processes import eventually, free_port
from tests.support.traffic import At, ask

#: (service, operation) of the spans of a call by web. Each is the parent of the next. "handle" comes from the SDK.
CALL = [
    ("web", "GET cart"),
    ("cart", "GET cart"),
    ("cart", "handle"),
    ("cart", "GET stock"),
    ("stock", "GET stock"),
    ("stock", "handle"),
]


class Span(NamedTuple):
    id: object
    parent: object  # None for the root
    service: str
    operation: str
    start_us: int
    duration_us: int
    tags: Mapping[str, Any]
    is_error: bool


class TracedShop:
    """A request to `via_web` starts its trace in web's proxy, and one to `cart` in that application's SDK."""

    def __init__(self, site: Site, sdk: str, env: Mapping[str, str], backend: Mapping[str, str]) -> None:
        routes = [{"PathPrefix": "/unsampled", "Sampling": 0}]
        tracing = {"Enabled": True, "Sampling": 100, "Routes": routes, "Tags": {"env": "lab"}}
        site.apply(all_http(), entry("telemetry", "global", Backend=backend, Tracing=tracing))
        self.cart = ("127.0.0.1", free_port("127.0.0.1"))
        stock_port = free_port("127.0.0.1")
        site.add_to_mesh("stock", stock_port)
        (to_stock,) = site.add_to_mesh("cart", self.cart[1], "stock")
        (self.via_web,) = site.add_to_mesh("web", 0, "cart")
        program = [PREFIX / "python/bin/python", RECEIVERS / "traced_app.py", sdk]
        site.start([*program, "stock", str(stock_port)], env)
        site.start([*program, "cart", str(self.cart[1]), "http://{}:{}".format(*to_stock)], env)
        eventually("a call reaches stock", lambda: ask(self.via_web).status == 200, 2 * WAIT_S, 0.2)


def traceparent(at: At, path: str = "/") -> tuple[str, str]:
    """Send a request, and return the trace ID and the flags that stock received."""
    _, trace, _, flags = json.loads(ask(at, path).body)["traceparent"].split("-")
    return trace, flags


def await_chain(fetch: Callable[[], list[Span]], expected: list[tuple[str, str]]) -> list[Span]:
    """Wait until a trace consists of the expected spans, each the child of the one before. Return them in order."""

    def chain() -> list[Span]:
        spans = fetch()
        by_parent = {span.parent: span for span in spans}
        ordered: list[Span] = []
        while child := by_parent.pop(ordered[-1].id if ordered else None, None):
            ordered.append(child)
        assert [(span.service, span.operation) for span in ordered] == expected, spans
        assert len(spans) == len(expected), spans
        return ordered

    return eventually("the receiver has the whole trace", chain, WAIT_S, 0.2)


def check_call(shop: TracedShop, spans_of: Callable[[str], list[Span]], path: str) -> None:
    """Check the tree, the times, the tags and the error marks of one call by web."""
    before_us = time.time_ns() // 1000
    trace, _ = traceparent(shop.via_web, path)
    for span in await_chain(lambda: spans_of(trace), CALL):
        assert before_us < span.start_us < span.start_us + span.duration_us < time.time_ns() // 1000, span
        if span.operation != "handle":
            assert {"env": "lab", "url.path": path, "host.name": NODE}.items() < span.tags.items(), span
            assert span.tags["span.kind"] == ("server" if span.operation.endswith(span.service) else "client"), span
            assert span.is_error == (path == "/fail"), span
