"""A mesh of real proxies on ephemeral loopback ports, each on a thread of its own, with real certificates."""

from collections.abc import Callable, Iterator
from typing import Any

import pytest

from rostra.connect_proxy.snapshot import Leaf
from rostra.connect_proxy.source import Source
from tests.support.mesh.builtin_proxies import Mesh, as_leaf, eventually
from tests.support.mesh_certs import LeafPair


@pytest.fixture
def mesh() -> Iterator[Mesh]:
    made = Mesh()
    yield made
    made.stop()


@pytest.fixture(name="eventually")
def _eventually() -> Callable[..., Any]:
    return eventually


@pytest.fixture(name="as_leaf")
def _as_leaf() -> Callable[[LeafPair], Leaf]:
    return as_leaf


@pytest.fixture(autouse=True)
def _stop_sources(monkeypatch, request):
    """Stop every source that the test starts. Its thread would otherwise keep retrying during all later tests."""
    start = Source.start

    def start_until_teardown(source, failed):
        request.addfinalizer(source.stop)
        start(source, failed)

    monkeypatch.setattr(Source, "start", start_until_teardown)
