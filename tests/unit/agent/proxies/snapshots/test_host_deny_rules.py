"""A host deny refuses exactly its callers, and its file fails closed."""

import itertools
import random
from functools import partial

import pytest

from rostra.acl.host_deny import DENIES_MAX, HostDeny, overruled, parse_deny
from rostra.acl.intention import HERE, KEEP, Origin, decide
from rostra.acl.permission import HttpIntention
from rostra.agent.proxies.snapshots.host_denies import FILE_NAME, HostDenies
from rostra.runtime.observability import conditions
from rostra.runtime.storage.data_directory import FORMAT, FORMAT_WITH_DENIES, check_format
from rostra.wire.errors import BadRequest, Conflict

DENY = HostDeny("web", "db")
ALL = HostDeny("*", "*")


def test_a_deny_wins_at_every_site_and_changes_no_other_decision():
    chance = random.Random(0)
    pairs = list(itertools.product(("web", "api", "*"), ("db", "other", "*")))
    possible = [
        HttpIntention(*pair, action, peer=peer, drain_ms=KEEP)
        for pair, action, peer in itertools.product(pairs, ("allow", "deny"), ("", "far"))
    ]
    deny_of = partial(HttpIntention, destination="DB", action="deny", is_local_deny=True)
    origins = HERE, Origin("far"), Origin("far", True, True)
    for _ in range(300):
        before = tuple(chance.sample(possible, 6))
        denies = [HostDeny(*pair) for pair in chance.sample(pairs, 2)]
        after = overruled(before, denies, "DB", deny_of)
        of_peers = tuple(one for one in before if one.peer)  # the built-in proxy keeps these
        for source, origin, default in itertools.product(("web", "api", "new"), origins, (False, True)):
            decision = decide(source, "DB", after + of_peers, default, origin)
            if any(one.source in (source, "*") and one.destination != "other" for one in denies):
                assert (decision.allowed, decision.winner.drain_ms) == (False, 0)
            else:
                assert decision == decide(source, "DB", before, default, origin)


@pytest.mark.parametrize("name", ["", "web*", "peer:far/web", "a/b", "web ", "a\n", "a" * 256, "default/"])
def test_a_name_that_could_not_match_is_refused(name):
    with pytest.raises(BadRequest):
        parse_deny(name, "db")


async def loaded(directory):
    denies = HostDenies(lambda: None)
    await denies.load(directory)
    return denies


@pytest.mark.parametrize("damage", [b"", b"{}", "edited", "deleted"])
async def test_a_damaged_file_denies_everybody_until_root_repairs_it(tmp_path, damage):
    await (await loaded(tmp_path)).set(DENY, True)
    assert (await loaded(tmp_path)).current == (DENY,)
    assert check_format(tmp_path) == FORMAT_WITH_DENIES
    path = tmp_path / FILE_NAME
    if damage == "deleted":
        path.unlink()
    else:
        path.write_bytes(path.read_bytes().replace(b"web", b"wec") if damage == "edited" else damage)
    for _ in range(2):
        denies = await loaded(tmp_path)
        assert denies.current == (ALL,)
    assert any(one.is_critical for one in conditions.current())
    await denies.set(ALL, False)
    assert (await loaded(tmp_path)).current == ()
    assert check_format(tmp_path) == FORMAT
    assert conditions.current() == []


async def test_a_failed_write_is_an_error_and_leaves_the_caller_denied(tmp_path):
    denies = await loaded(tmp_path / "later")
    for is_wanted in (True, False):
        with pytest.raises(Conflict, match="cannot write"):
            await denies.set(DENY, is_wanted)
        assert denies.current == (DENY,)
    (tmp_path / "later").mkdir()
    await denies.set(DENY, True)
    assert (await loaded(tmp_path / "later")).current == (DENY,)


async def test_the_limit(tmp_path):
    denies = await loaded(tmp_path)
    denies.current = tuple(HostDeny(f"s{i}", "db") for i in range(DENIES_MAX))
    with pytest.raises(BadRequest, match="limit"):
        await denies.set(DENY, True)
