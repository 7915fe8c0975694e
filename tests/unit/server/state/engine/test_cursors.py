"""Cursors stay valid while their keys change."""

import random

import pytest
from sortedcontainers import SortedList

from rostra.server.state.engine.cursors import PAGE_KEYS, scan, scan_group, scan_prefix


@pytest.mark.parametrize("cursor", [scan, lambda keys: scan_prefix(keys, "k")])
def test_lasting_keys_are_yielded_once_and_in_order(cursor):
    chance = random.Random(1)
    lasting = {f"k{number}" for number in range(5 * PAGE_KEYS)}
    keys = SortedList(lasting)
    seen = []
    for key in cursor(keys):
        seen.append(key)
        other = f"k{chance.randrange(100)}x"
        (keys.remove if other in keys else keys.add)(other)
    assert seen == sorted(set(seen))
    assert lasting <= set(seen)


def test_cursor_follows_a_group_that_a_rollback_has_created_again():
    keys = list(range(2 * PAGE_KEYS))
    groups = {"a": keys.copy()}
    cursor = scan_group(groups, "a")
    first = next(cursor)
    groups["a"].clear()
    groups["a"] = keys
    assert [first, *cursor] == keys
