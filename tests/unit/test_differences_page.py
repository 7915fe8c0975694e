"""The differences from Consul in the manual and beside the tests form one list."""

from collections import Counter

from tests.support.consul.differences import IN_MANUAL, MINOR, REASONS, is_listed


def test_each_topic_is_listed_once():
    assert [topic for topic, count in Counter(IN_MANUAL + MINOR).items() if count > 1] == []


def test_each_reason_belongs_to_a_row_of_the_manual():
    assert REASONS.keys() - set(IN_MANUAL) == set()


def test_a_different_status_needs_a_row_of_the_manual():
    assert is_listed(MINOR[0], {"values"})
    assert not is_listed(MINOR[0], {"status", "values"})
    assert is_listed(IN_MANUAL[0], {"status"})
    assert not is_listed("")
