"""The ACL rules that the agent's cache keeps, so that tokens can share results."""

from rostra.acl.policy_authorizer import PolicyAuthorizer
from rostra.agent.cluster.caching.entries import RULES_MAX, Entries
from rostra.agent.cluster.caching.entry import Entry
from rostra.agent.cluster.interface import ReadAnswer


def test_repeated_rules_of_one_token_do_not_evict_those_of_others():
    entries = Entries(1 << 20)
    can = PolicyAuthorizer(frozenset(), True, False)
    shared = Entry(ReadAnswer(1, (1,), [], False, ()), b"first reader")
    entries.remember_rules(b"quiet", can)
    assert entries.may_use(shared, b"quiet")
    for _ in range(RULES_MAX):
        entries.remember_rules(b"busy", can)
    assert entries.may_use(shared, b"quiet")
