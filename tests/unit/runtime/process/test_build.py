"""A new revision of one version is visible, and counts as an upgrade."""

import json
import os
import subprocess
import sys
from types import SimpleNamespace

import pytest

from rostra.cli.doctor import examine
from rostra.runtime.process import build

OLD = {"revision": 1, "id": "0a", "python": "3.14.1", "openssl": "3.6.0"}
NEW = {"revision": 2, "id": "0b", "python": "3.14.2", "openssl": "3.6.1"}
DESCRIBED = "Build 2-0b, with Python 3.14.2 and OpenSSL 3.6.1"


def install(root, runtime):
    root.mkdir()
    (root / "runtime.json").write_text(json.dumps(runtime))
    return root


@pytest.fixture
def installed(tmp_path, monkeypatch):
    """Make this process the command of the new revision."""
    root = install(tmp_path / "new", NEW)
    monkeypatch.setattr(build, "BUNDLE", build.read_bundle(str(root)))
    monkeypatch.setattr(build, "BUILD", build.BUNDLE.build)
    return root


def test_bundle_is_found_beside_the_interpreter_and_advice_does_not_name_pip(installed):
    code = f"""
import sys
sys.executable = {str(installed / "bin/python")!r}
from rostra.agent.cluster.clouds import how_to_get_sdk
from rostra.agent.proxies.xds.program import HOW_TO_GET
from rostra.cli.main import main
main(["version"])
print(HOW_TO_GET, how_to_get_sdk("aws"))
"""
    said = subprocess.run([sys.executable, "-P", "-c", code], capture_output=True, text=True, timeout=60).stdout
    assert said.splitlines()[2] == DESCRIBED
    assert "rostra-envoy" in said
    assert "rostra-aws" in said
    assert "pip" not in said


@pytest.mark.parametrize("text", ["", "[]", "{}"])
def test_unrelated_file_is_no_bundle(tmp_path, text):
    (tmp_path / "runtime.json").write_text(text)
    assert build.read_bundle(str(tmp_path)) is None


def replaced(monkeypatch, *mapped):
    """Return what `doctor` finds if the process of every unit has mapped these files."""
    maps = "".join(f"1000-2000 r-xp 00000000 08:01 7      {path}\n" for path in mapped)
    monkeypatch.setattr(examine.host, "holder", lambda _: SimpleNamespace(pid=os.getpid()))
    monkeypatch.setattr(examine, "_mappings", lambda _: maps)
    return examine.replaced_libraries("/data")


@pytest.mark.parametrize("python", ["python", "python.dpkg-new", "python;6789abcd"])
def test_replaced_bundle_is_due_for_a_restart_except_in_the_supervisor(installed, monkeypatch, python):
    deleted = [f"{installed}/bin/{python} (deleted)", f"{installed}/lib/libssl.so.3 (deleted)"]
    assert replaced(monkeypatch, *deleted).keys() == {"rostra", "rostra-server"}
    assert replaced(monkeypatch, *deleted, "/lib/libc.so.6 (deleted)")["rostra-proxies"] == ["libc.so.6"]


def test_other_build_in_its_own_directory_is_due_for_a_restart(installed, tmp_path, monkeypatch):
    old = install(tmp_path / "old", OLD)
    assert replaced(monkeypatch, f"{old}/bin/python") == {"rostra": ["Rostra"], "rostra-server": ["Rostra"]}
    assert replaced(monkeypatch, f"{installed}/bin/python") == {}


def test_replaced_python_of_the_host_is_reported_for_the_supervisor_too(monkeypatch):
    assert replaced(monkeypatch, "/usr/bin/python3.14 (deleted)")["rostra-proxies"] == ["python3.14"]
