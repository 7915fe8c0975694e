"""For any files and any denies of other writers, `config apply` allows no call that one of those denies refused."""

from itertools import product
from random import Random

from rostra.acl.intention import Origin
from rostra.cli.entry_denies import Entries, Setting, keep_denies
from rostra.mesh.entries import INTENTIONS
from tests.support.mesh_entries import by_key, entry, permission

SOURCES = ("web", "job", "*", "peer:dc2/web", "peer:shop/*")
DESTINATIONS = ("api", "db", "*")
CALLS = list(product(("web", "job", "other", "peer:dc2/web", "peer:shop/web"), ("api", "db", "other")))
RULES = (
    {"Action": "allow"},
    {"Action": "deny"},
    {"Permissions": [permission("allow", PathPrefix="/public")]},
)


def entries_of(rules: dict[tuple[str, str], dict], marked: Entries) -> Entries:
    """Return the entries with these rules, and with the `Meta` of those in `marked`."""
    sources: dict[str, list[dict]] = {}
    for (source, destination), rule in rules.items():
        peer, _, name = source.removeprefix("peer:").rpartition("/")
        sources.setdefault(destination, []).append({"Name": name, "Peer": peer, **rule})
    metas = {key[1]: one.get("Meta", {}) for key, one in marked.items()}
    return by_key(*(entry(INTENTIONS, name, Sources=one, Meta=metas.get(name, {})) for name, one in sources.items()))


def some_rules(chance: Random) -> dict[tuple[str, str], dict]:
    pairs = chance.sample(list(product(SOURCES, DESTINATIONS)), chance.randint(0, 6))
    return {pair: chance.choice(RULES[:2] if pair[1] == "*" else RULES) for pair in pairs}


def deploy(rules: dict[tuple[str, str], dict], present: Entries, setting: Setting) -> tuple[Entries, bool]:
    """Replace all entries. Return the result, and whether it differs from the rules."""
    wanted = entries_of(rules, {})
    after = dict(wanted)
    kept = keep_denies("", wanted, present, after, setting)
    return after, bool(kept)


def test_deployment_ends_no_deny_of_another_writer_and_all_of_its_own() -> None:
    protected = 0
    for seed in range(300):
        chance = Random(seed)
        setting = Setting(chance.random() < 0.5, {"dc2": Origin("dc2")})
        first = some_rules(chance)
        second = some_rules(chance)
        deployed, _ = deploy(first, {}, setting)
        assert not deploy(second, deployed, setting)[1], seed

        pairs = [pair for pair in some_rules(chance) if pair != ("*", "*")][:2]
        by_hand = {pair: RULES[1] for pair in pairs if RULES[1] not in (first.get(pair), second.get(pair))}
        present = entries_of(first | by_hand, deployed)
        after, _ = deploy(second, present, setting)

        old = setting.policy(present)
        new = setting.policy(after)
        for source, destination in by_hand:
            deny = old.of[destination][source]
            assert new.of[destination][source] == deny, seed
            for call in (call for call in CALLS if old.fitting(*call)[:1] == [deny]):
                protected += 1
                assert new.ruling(*call) is False, (seed, call)
        assert setting.policy(deploy(second, after, setting)[0]).of == new.of, seed
    assert protected > 300
