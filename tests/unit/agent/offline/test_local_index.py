"""The indexes of stored results with local changes."""

from rostra.agent.offline.api_reads import _local_index


def test_no_index_is_reused_until_all_below_the_stored_one_are_used():
    assert sorted(_local_index(83, None) for _ in range(82)) == list(range(1, 83))
