"""An authorizer over several compiled policies decides like a search of all their rules together."""

import random
from itertools import product

from rostra.acl.compiled_policy import CompiledPolicy
from rostra.acl.policy_authorizer import PolicyAuthorizer
from rostra.acl.rules import LEVELS, Grant
from rostra.acl.templates import IDENTITIES, TEMPLATES, grants_of, may_name

NAMES = ("", "a", "A", "ab", "aB", "abc", "b", "İ")  # the last is longer in lower case
NAMED = ("key", "service", "intention")
SINGLE = ("acl", "mesh", "operator")
VERBS = ("read", "list", "write")


def fold(resource, name):
    return name if resource == "key" else name.lower()


class Reference:
    """The rules of precedence, without any index."""

    def __init__(self, grants, default_allow):
        weakest_first = sorted(grants, key=lambda grant: LEVELS.index(grant.level))
        self.levels = {(g.resource, fold(g.resource, g.name), g.is_prefix): g.level for g in weakest_first}
        self.default_allow = default_allow

    def allows(self, level, verb):
        return self.default_allow if level is None else level != "deny" and VERBS.index(verb) <= VERBS.index(level)

    def covers(self, resource, name):
        return next(filter(None, (self.levels.get((resource, name[:n], True)) for n in range(len(name), -1, -1))), None)

    def below(self, resource, prefix):
        return [level for (of, name, _), level in self.levels.items() if of == resource and name.startswith(prefix)]

    def may(self, verb, resource, name=""):
        name = fold(resource, name)
        level = self.levels.get((resource, name, False)) or self.covers(resource, name)
        if level is None and resource in ("acl", "mesh"):
            return resource == "mesh" and self.may(verb, "operator")
        return self.allows(level, verb)

    def may_all(self, verb, resource, prefix):
        return all(self.allows(level, verb) for level in (self.covers(resource, prefix), *self.below(resource, prefix)))

    def reads_any_intention(self):
        return any(self.allows(level, "read") for level in (self.covers("intention", ""), *self.below("intention", "")))


def random_grant(chance):
    if chance.random() < 0.15:
        return Grant(chance.choice(SINGLE), "", False, chance.choice(LEVELS))
    return Grant(chance.choice(NAMED), chance.choice(NAMES), chance.random() < 0.6, chance.choice(LEVELS))


def test_decisions_and_equality_do_not_depend_on_how_rules_are_divided():
    chance = random.Random(62)
    for _ in range(300):
        policies = [[random_grant(chance) for _ in range(chance.randrange(12))] for _ in range(chance.randrange(5))]
        grants = frozenset().union(*policies)
        default_allow = chance.random() < 0.5
        sent = [CompiledPolicy.decode(CompiledPolicy(policy).encoded) for policy in policies]
        can = PolicyAuthorizer((), default_allow, policies=sent)
        expected = Reference(grants, default_allow)
        for asked in product(VERBS, NAMED, NAMES):
            assert can.may(*asked) == expected.may(*asked), (asked, policies)
            assert can.may_all(*asked) == expected.may_all(*asked), (asked, policies)
        for asked in product(VERBS, SINGLE):
            assert can.may(*asked) == expected.may(*asked), (asked, policies)
        assert can.intention_read("*") == expected.reads_any_intention(), policies
        assert can in {PolicyAuthorizer(grants, default_allow)}
        assert can != PolicyAuthorizer(grants ^ {random_grant(chance)}, default_allow)


def test_templates_derive_only_rules_that_begin_with_their_name():
    for template in (*TEMPLATES, *IDENTITIES):
        derived = set(grants_of(template, "web")) - set(grants_of(template, "db"))
        assert all(may_name("web", grant.name.upper()) for grant in derived)
