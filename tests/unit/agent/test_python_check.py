"""A Python that lacks what a server needs is refused before anything starts."""

import pytest

from tests.support.processes import ROSTRA, run


@pytest.mark.slow
@pytest.mark.parametrize("command", [["agent", "-server"], ["server"]])
def test_server_names_the_missing_sqlite_module(tmp_path, monkeypatch, command):
    (tmp_path / "sitecustomize.py").write_text("import sys\nsys.modules['_sqlite3'] = None\n")
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    done = run([*ROSTRA, *command, "-bootstrap", "-bind=127.0.0.1", f"-data-dir={tmp_path / 'data'}"])
    assert done.status == 1
    assert "was built without SQLite" in done.err
    assert "Traceback" not in done.err
    assert not (tmp_path / "data").exists()
