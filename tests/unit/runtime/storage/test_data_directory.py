"""Files that were created with mode 0644 become private."""

from rostra.runtime.storage.data_directory import make_files_private


def test_open_files_become_private_but_only_in_the_data_directory(tmp_path):
    root = tmp_path / "data"
    (root / "server").mkdir(parents=True)
    inside = [root / name for name in ("node-id", "server/socket", "agent.log", "own.pid")]
    outside = tmp_path / "own.pid"
    for path in (*inside, outside):
        path.touch()
        path.chmod(0o644)

    make_files_private(root, root / "own.pid", outside)

    assert {path.stat().st_mode & 0o777 for path in inside} == {0o600}
    assert outside.stat().st_mode & 0o777 == 0o644
