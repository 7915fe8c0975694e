"""A checkout whose symbolic links are broken does not build."""

import runpy
import shutil
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest

REPO = Path(__file__).parents[2]
LINKS = sorted(path.name for path in (REPO / "src/rostra").iterdir() if path.is_symlink())


@pytest.fixture
def builds(tmp_path, monkeypatch):
    """Make a checkout in `tmp_path`, and return the list in which calls of setuptools' `setup` are recorded."""
    shutil.copy(REPO / "setup.py", tmp_path)
    (tmp_path / "src/rostra").mkdir(parents=True)
    for name in LINKS:
        (tmp_path / "src/rostra" / name).symlink_to(REPO / name)
    calls = []
    monkeypatch.setitem(sys.modules, "setuptools", SimpleNamespace(setup=lambda: calls.append("setup")))
    return calls


def test_intact_checkout_builds(tmp_path, builds):
    runpy.run_path(str(tmp_path / "setup.py"))
    assert builds == ["setup"]


@pytest.mark.parametrize("name", LINKS)
@pytest.mark.parametrize("damage", ["text file", "dangling", "missing"])
def test_broken_link_is_named_and_nothing_is_built(tmp_path, builds, name, damage):
    link = tmp_path / "src/rostra" / name
    link.unlink()
    if damage == "text file":  # as git writes it with core.symlinks=false
        link.write_text(f"../../{name}")
    elif damage == "dangling":
        link.symlink_to("nowhere")
    with pytest.raises(SystemExit, match=f"missing or broken: {name}\\. "):
        runpy.run_path(str(tmp_path / "setup.py"))
    assert builds == []
