from rostra.runtime.caches.limited_map import LimitedMap


def test_entry_that_was_stored_or_used_longest_ago_is_evicted() -> None:
    cache = LimitedMap[str, int](3)
    cache.update(a=1, b=2, c=3)
    cache["a"] = 4
    cache.move_to_end("b")
    cache.setdefault("d", 5)
    assert list(cache.items()) == [("a", 4), ("b", 2), ("d", 5)]


def test_every_way_of_removing_an_entry_frees_its_size() -> None:
    cache = LimitedMap[str, str](10, len)
    cache.update(a="1", b="22", c="333", d="4444")
    del cache["a"]
    assert cache.pop("b") == "22"
    assert cache.pop("b", "") == ""
    assert cache.popitem() == ("d", "4444")
    assert cache.size == 3
    cache["e"] = "88888888"
    assert list(cache) == ["e"]
    cache.clear()
    assert cache.size == 0
    cache["f"] = "more than the limit"
    assert not cache
