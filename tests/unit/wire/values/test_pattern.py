"""Regular expressions of untrusted clients run on the shared event loop, so none may take long."""

import pytest

from rostra.wire.errors import BadRequest
from rostra.wire.values.pattern import pattern


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        (r"\pL" * 300, "classes"),
        (r"[^\PL]" * 300, "classes"),
        ("(((a{10}){10}){10})" * 20, "too large"),
        (r"\pL{900}", "too large"),
        ("a" * 5000, "characters"),
        ("(", "missing"),
    ],
)
def test_regex_that_compiles_slowly_is_refused(text, reason):
    with pytest.raises(BadRequest, match=reason):
        pattern(text)


def test_regex_is_refused_for_a_text_that_would_take_too_long():
    fits = pattern("(?:a?b?){900}c")  # it takes RE2 0.1 s to find that it does not fit
    assert fits("abc")
    with pytest.raises(BadRequest, match="too long in a text of 4096 characters"):
        fits("ab" * 2048)


@pytest.mark.parametrize(
    "text",
    ["|".join(f"host-{n:03}" for n in range(400)), r"(?i)refused|timed? ?out", r"^\d+\.\d+ ms$", "^[^/]+/[^/]+$"],
)
def test_ordinary_regex_works_on_the_longest_check_output(text):
    assert not pattern(text)("." * 4096)
