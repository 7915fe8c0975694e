"""Sorting and joining in slices give the results of the built-in functions."""

from __future__ import annotations

import random
from operator import itemgetter

import pytest

from rostra.runtime import sliced


@pytest.mark.parametrize("count", [0, 1, 8, 9, 250])
async def test_sort_is_stable(count, monkeypatch):
    monkeypatch.setattr(sliced, "RUN_ITEMS", 8)
    chance = random.Random(count)
    pairs = [(chance.randrange(20), -number) for number in range(count)]
    for given in (pairs, sorted(pairs), sorted(pairs) + pairs[:3]):
        assert await sliced.sorted_in_slices(given) == sorted(given)
        assert await sliced.by_rank(given) == [item for _, item in sorted(given, key=itemgetter(0))]


@pytest.mark.parametrize("parts", [[], [b"a"], [b"a", b""] * 1000, [b"a" * 600_000, b"b" * 600_000]])
async def test_join_puts_the_separator_between_all_parts(parts):
    assert await sliced.joined(parts, b",", b"[", b"]") == b"[" + b",".join(parts) + b"]"
