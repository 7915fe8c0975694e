"""Files of access logs."""

from pathlib import Path

import pytest

from rostra.agent.telemetry.outbox import Refused
from rostra.agent.telemetry.proxies import write_lines


def test_full_file_is_rotated_and_the_oldest_removed(tmp_path: Path) -> None:
    logs = {"Type": "file", "Path": "a", "RotateBytes": 4, "RotateFiles": 2}
    for numbers in (range(5), range(5, 9)):
        write_lines(logs, tmp_path, [b"%d\n" % i for i in numbers])
    assert {one.name: one.read_text() for one in tmp_path.iterdir()} == {"a": "8\n", "a.1": "6\n7\n", "a.2": "4\n5\n"}
    assert {one.stat().st_mode & 0o777 for one in tmp_path.iterdir()} == {0o600}


@pytest.mark.parametrize("path", ["../out", "{}/out", "..", "a/", "a\0b"])
def test_path_cannot_escape_the_directory(tmp_path: Path, path: str) -> None:
    write_lines({"Type": "file", "Path": path.format(tmp_path)}, tmp_path / "logs", [b"x"])
    assert [one.parent.name for one in tmp_path.rglob("*") if one.is_file()] == ["logs"]


def test_a_link_is_not_followed(tmp_path: Path) -> None:
    (tmp_path / "a").symlink_to(tmp_path / "b")
    with pytest.raises(Refused, match="cannot write the access log"):
        write_lines({"Type": "file", "Path": "a"}, tmp_path, [b"x"])
