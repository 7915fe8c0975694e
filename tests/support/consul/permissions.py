"""Checks the same permissions with Rostra's authorizer and with a real Consul."""

from collections.abc import Iterator

import pytest

from rostra.acl.policy_authorizer import PolicyAuthorizer
from tests.support.processes import eventually
from tests.support.real_consul import Asked, running_consul

MANAGEMENT = "11111111-2222-3333-4444-555555555555"
ACLS = f"""acl {{ enabled = true default_policy = "%s" enable_key_list_policy = true
 tokens {{ master = "{MANAGEMENT}" default = "{MANAGEMENT}" agent = "{MANAGEMENT}" }} }}"""
NAMES = ("", "a", "a/", "a/b", "ab", "b", "*")
RESOURCES = ("agent", "event", "key", "node", "query", "service", "session")
SINGLE = ("acl", "keyring", "operator")


@pytest.fixture(scope="module", params=["deny", "allow"])
def consul(request: pytest.FixtureRequest) -> Iterator[tuple[Asked, str]]:
    with running_consul(f"-hcl={ACLS % request.param}") as address:
        ask = Asked(*address)
        eventually("the first token is there", lambda: ask("GET", "/v1/acl/token/self")[0] == 200)
        yield ask, request.param
        ask.close()


def questions() -> list[dict[str, str]]:
    asked = [
        {"Resource": resource, "Access": access, "Segment": name}
        for resource in (*RESOURCES, "intention")
        for access in ("read", "write")
        for name in (NAMES if resource == "intention" else NAMES[1:-1])
    ]
    asked += [{"Resource": "key", "Access": "list", "Segment": name} for name in NAMES[1:-1]]
    return asked + [{"Resource": one, "Access": access} for one in SINGLE for access in ("read", "write")]


def ours(rights: PolicyAuthorizer, question: dict[str, str]) -> bool:
    resource = question["Resource"]
    access = question["Access"]
    name = question.get("Segment", "")
    if resource == "intention":
        return rights.intention_write(name) if access == "write" else rights.intention_read(name)
    return rights.may(access, resource, name)
