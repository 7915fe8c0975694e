"""A server warns before it reaches a limit."""

import pytest

from rostra.server.rpc.capacity import NEAR, Capacity, Use, _memory_bytes, bounds_of

WELL = Use(2000, 65_536, 1 << 30, 8 << 30, busy=0.2, members=6000, members_max=16_384, streams=100, streams_max=8192)


@pytest.mark.parametrize(
    ("name", "found", "changes"),
    [
        ("open_files", "about 2064 of 2400 files", {"files_max": 2400}),
        ("memory", "7168 of 8192 MiB", {"memory_bytes": 7 << 30}),
        ("processor", "85% of its one CPU core", {"busy": 0.85}),
        ("nodes", "14000 of 16384 nodes", {"members": 14_000}),
        ("watches_of_an_agent", "7000 of 8192 watches", {"streams": 7000}),
    ],
)
def test_only_the_near_limit_is_named(name: str, found: str, changes: dict[str, int]) -> None:
    (near,) = [bound for bound in bounds_of(WELL._replace(**changes)) if bound.share >= NEAR]
    assert near.name == name
    assert found in near.found
    assert near.share < 1


def test_warning_is_logged_once_and_clears(capsys: pytest.CaptureFixture[str]) -> None:
    capacity = Capacity()
    for _ in range(3):
        capacity.look(connections=1, members=15_000, members_max=16_384, streams=0, streams_max=10)
    assert capsys.readouterr().err.count("15000 of 16384 nodes") == 1
    assert capacity.shares()["nodes"] == 0.916
    used, most = _memory_bytes()  # as a share it would be rounded to 0 on a large machine
    assert 0 < used < most

    capacity.look(connections=1, members=10, members_max=16_384, streams=0, streams_max=10)

    assert not [found for found, _ in capacity.near() if "nodes" in found]
