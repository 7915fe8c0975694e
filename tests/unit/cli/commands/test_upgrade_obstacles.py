"""The check before an upgrade blocks only for what is in use and would be refused."""

from pathlib import Path

import pytest

from rostra.cli.commands.shared.upgrade_obstacles import FINDINGS_MAX, find_obstacles
from rostra.wire.feature_level import OLDEST_LEVEL, OLDEST_RELEASE, UPGRADE_REMEDY, is_outdated_release

ROOT = Path(__file__).resolve().parents[4]


def member(release, status=1):
    return {"Name": "c1", "Status": status, "Tags": {"rostra": release}}


def link(level, state="active"):
    return {"Name": "dc2", "State": state, "FeatureLevel": level}


def features(level, hold):
    return {"Level": level, "Servers": [{"Node": "s1", "MaxLevel": hold}]}


def examined(is_partial=False, **changed):
    responses = {
        "version": {"Rostra": "0.7.0"},
        "features": features(11, hold=11),
        "members": [member("0.7.0"), member("0.8.0.dev0"), member("0.10.0"), member(""), member("0.6.0", status=3)],
        "links": [link(11), link(0, "pending"), link(7, "terminated")],
    }
    return find_obstacles(lambda path: ((responses | changed)[path.rpartition("/")[2]], is_partial))


def test_supported_cluster_has_no_findings():
    assert examined() == ([], [], [])
    assert examined().error() == ""


@pytest.mark.parametrize(
    ("changed", "finding"),
    [
        ({"version": {"Rostra": "0.6.0"}}, "the agent of this host runs 0.6.0"),
        ({"features": features(10, hold=0)}, "the cluster is at feature level 10"),
        ({"features": features(11, hold=10)}, "the server s1 has max_feature_level = 10"),
        ({"members": [member("0.7.0.dev0")]}, "the node c1 runs 0.7.0.dev0"),
        ({"links": [link(10)]}, "the linked site dc2 is at feature level 10"),
    ],
)
def test_outdated_part_in_use_blocks_the_upgrade(changed, finding):
    assert examined(**changed).error().splitlines()[1:] == [f"  {finding}", UPGRADE_REMEDY]


@pytest.mark.parametrize(
    ("changed", "warning"),
    [
        ({"members": [member("0.6.0", status=4)]}, "the node c1 runs 0.6.0"),
        ({"links": [link(10, "failing")]}, "the linked site dc2"),
        ({"links": None}, "not checked for feature level 11: the linked sites."),
        ({"is_partial": True}, "the members"),
    ],
)
def test_absent_or_unread_part_is_a_warning(changed, warning):
    found = examined(**changed)
    assert found.error() == ""
    assert warning in found.warnings()[0]


def test_long_list_is_cut():
    assert "\n  7 more\n" in examined(members=[member("0.4.0")] * (FINDINGS_MAX + 7)).error()


@pytest.mark.parametrize("version", ["0.1.0", "0.5.0.dev1", "0.6.9", "0.7.0.dev0"])
def test_releases_before_the_oldest_are_outdated(version):
    assert is_outdated_release(version)


def test_play_has_the_same_rule():
    tasks = (ROOT / "deploy/ansible/roles/rostra/tasks/oldest_level.yml").read_text()
    assert f"rostra_oldest_level: {OLDEST_LEVEL}\n" in tasks
    assert f"rostra_oldest_release: {OLDEST_RELEASE}\n" in tasks
