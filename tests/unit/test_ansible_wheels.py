"""Hosts unpack wheels without pip, and use the archive's bytecode."""

import runpy
import subprocess
import sys
import zipfile

import pytest

from tests.support.processes import REPO

unpack = runpy.run_path(str(REPO / "deploy/ansible/plugins/module_utils/wheels.py"))["unpack"]
add_bytecode = runpy.run_path(str(REPO / "deploy/packages/wheelhouse.py"))["add_bytecode"]


def write_wheel(directory, files):
    path = directory / "shop-1-py3-none-any.whl"
    with zipfile.ZipFile(path, "w") as wheel:
        for name, text in files.items():
            wheel.writestr(name, text)
    return path


def output_of(*command, packages):
    return subprocess.run(command, env={"PYTHONPATH": str(packages)}, capture_output=True, text=True, check=True)


def test_entry_points_and_scripts_become_commands(tmp_path):
    files = {
        "shop/cli.py": "class Shop:\n    def main():\n        print('open')",
        "shop-1.dist-info/entry_points.txt": "[console_scripts]\nShop = shop.cli:Shop.main [extra]\n",
        "shop-1.data/scripts/till": "#!python\nprint('ring')",
    }
    unpack(write_wheel(tmp_path, files), tmp_path, tmp_path / "packages")
    (tmp_path / "bin/python").symlink_to(sys.executable)

    assert output_of(tmp_path / "bin/Shop", packages=tmp_path / "packages").stdout == "open\n"
    assert output_of(tmp_path / "bin/till", packages=tmp_path / "packages").stdout == "ring\n"


@pytest.mark.parametrize("name", ["../outside", "/outside"])
def test_path_outside_the_environment_is_refused(name, tmp_path):
    with pytest.raises(ValueError, match="unsafe path"):
        unpack(write_wheel(tmp_path, {name: ""}), tmp_path, tmp_path / "packages")


@pytest.mark.parametrize(("version", "is_stale"), [(1, False), (2, True)])
def test_bytecode_is_used_only_for_the_source_that_it_was_compiled_from(version, is_stale, tmp_path):
    write_wheel(tmp_path, {"shop.py": "print(1)"})
    add_bytecode(tmp_path)
    for archive in (write_wheel(tmp_path, {"shop.py": f"print({version})"}), tmp_path / "BYTECODE"):
        unpack(archive, tmp_path, tmp_path / "packages")

    done = output_of(sys.executable, "-vSBc", "import shop", packages=tmp_path / "packages")

    assert done.stdout == f"{version}\n"
    assert ("bytecode is stale for 'shop'" in done.stderr) is is_stale
