"""Caches whose keys come from clients stay within a limit in bytes, however long and many the keys are."""

import gc
import tracemalloc
import weakref

import pytest

from rostra.agent.api import catalog, event, health, kv
from rostra.agent.views.api_json import api_names
from rostra.agent.views.filter_fields import INSTANCE_FIELDS
from rostra.runtime.caches.sized_cache import sized_cache
from rostra.runtime.parsing.filter import compiled
from rostra.server.state.engine.watch_keys import watch_key_hash
from rostra.wire.values import pattern

LONG = "x" * 60_000
#: For each cache: a call with the nth long key, the number of calls, and the limit in MiB.
CALLS = {
    "watch keys": (lambda n: watch_key_hash(f"kv:{n}{LONG[:16_000]}"), 300, 1),
    "health tags": (lambda n: health._instances(False, (f"{n}{LONG}",), (), "", None), 100, 1),
    "catalog metadata": (lambda n: catalog._instances((), (f"{n}:{LONG}",)), 100, 1),
    "separators": (lambda n: kv._names(0, f"{n}{LONG}"), 100, 1),
    "field names": (lambda n: api_names({f"{n}{LONG}": 1}), 100, 2),
    "event filters": (lambda n: event._matches("", f"{n}{LONG}"), 400, 16),
}


@pytest.mark.parametrize("cache", CALLS)
def test_many_long_keys_stay_within_the_limit(cache):
    call, count, mib_max = CALLS[cache]
    call(count)  # the first call may import a library
    tracemalloc.start()
    try:
        for n in range(count):
            call(n)
        gc.collect()  # a `Shape` refers to itself
        kept, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert kept < mib_max << 20


def test_filter_does_not_keep_its_regular_expression():
    is_meant = compiled("Node.ID matches `^kept-[0-9]$`", INSTANCE_FIELDS)
    first = weakref.ref(pattern.pattern("^kept-[0-9]$"))
    for n in range(200):
        pattern.pattern(f"other-{n}")
    assert first() is None
    assert is_meant({"Node": {"ID": "kept-1"}})
    assert not is_meant({"Node": {"ID": "kept-x"}})


def test_sized_cache_reuses_results_until_it_is_full():
    calls = []

    @sized_cache(100_000)
    def upper(text):
        calls.append(text)
        return text.upper()

    assert [upper("a"), upper("a")] == ["A", "A"]
    assert calls == ["a"]
    upper("b" * 20_000)
    upper("a")
    assert calls.count("a") == 2
