"""Random policies: does a token with them get the same answers here and from a real Consul 1.8.7?"""

import json
import random
from typing import Any

from rostra.acl.policy_authorizer import PolicyAuthorizer
from rostra.acl.rules import NAMED, PREFIX, read_rules
from tests.support.consul.permissions import NAMES, RESOURCES, SINGLE, consul, ours, questions
from tests.support.real_consul import Asked, needs_consul

__all__ = ["consul"]  # fixtures

pytestmark = needs_consul


def policy(chance: random.Random) -> dict[str, Any]:
    """Rules as JSON."""
    rules: dict[str, Any] = {}
    for _ in range(chance.randrange(1, 7)):
        if chance.random() < 0.2:
            rules[chance.choice(SINGLE)] = chance.choice(("read", "write", "deny"))
            continue
        resource = chance.choice(RESOURCES)
        levels = ("read", "write", "deny", *(["list"] if resource == "key" else []))
        rule = {"policy": chance.choice(levels)}
        if resource == "service" and chance.random() < 0.5:
            rule["intentions"] = chance.choice(("read", "write", "deny"))
        word = resource + chance.choice(("", PREFIX))
        rules.setdefault(word, {})[chance.choice(NAMES[:-1])] = rule
    return rules


def test_random_policies_allow_the_same(consul: tuple[Asked, str]) -> None:
    ask, default = consul
    chance = random.Random(12)
    differ = []
    decisions = 0
    for number in range(40):
        policies = [policy(chance) for _ in range(chance.choice((1, 1, 2)))]
        names = []
        for at, rules in enumerate(policies):
            names.append({"Name": f"p{number}-{at}"})
            status, answer = ask("PUT", "/v1/acl/policy", {**names[-1], "Rules": json.dumps(rules)})
            assert status == 200, answer
        token = ask("PUT", "/v1/acl/token", {"Policies": names})[1]["SecretID"]
        grants = [grant for rules in policies for grant in read_rules(rules).grants]
        rights = PolicyAuthorizer(frozenset(grants), default_allow=default == "allow", lists_keys=True)
        asked = questions()
        for at in range(0, len(asked), 64):
            status, answers = ask(
                "POST", "/v1/internal/acl/authorize", asked[at : at + 64], **{"X-Consul-Token": token}
            )
            assert status == 200, answers
            for question, answer in zip(asked[at : at + 64], answers, strict=True):
                decisions += 1
                if answer["Allow"] != ours(rights, question):
                    differ.append((policies, question, answer["Allow"]))
    assert decisions > 300
    assert differ == []


def test_every_resource_of_consul_is_one_here() -> None:
    assert {*RESOURCES, "identity"} == set(NAMED)
