"""The first example of each kind in docs/guides/gateways.md needs no entry from another section or page."""

import pytest

from rostra.mesh.entries import key_of
from rostra.mesh.graph import contradictions_among
from tests.support.traffic import example


@pytest.mark.parametrize("heading", ["API gateway", "Ingress gateway", "Terminating gateway"])
def test_gateway_example_is_complete(heading: str) -> None:
    entries = {key_of(one): one for one in (*example("What the examples need"), *example(heading))}
    assert heading.lower().replace(" ", "-") in {kind for kind, _ in entries}
    assert list(contradictions_among(entries)) == []
