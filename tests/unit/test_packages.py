"""`make deb`: what is in the package, and that it can be built again."""

import os
import re
import shutil
import subprocess
import sys
import zipfile
from pathlib import Path

import pytest

import rostra

ROOT = Path(__file__).parents[2]

pytestmark = pytest.mark.skipif(not shutil.which("dpkg-deb"), reason="needs dpkg-deb")


@pytest.fixture(scope="module")
def wheels(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A wheelhouse with this checkout alone: a wheel is a tree for site-packages."""
    directory = tmp_path_factory.mktemp("wheels")
    with zipfile.ZipFile(directory / f"rostra-{rostra.__version__}-py3-none-any.whl", "w") as wheel:
        for part in (ROOT / "src/rostra").iterdir():
            for file in part.rglob("*.py") if part.is_dir() else [part]:
                wheel.write(file, file.relative_to(ROOT / "src"))
        wheel.writestr("rostra.data/", "")
        wheel.writestr("rostra.data/headers/unused.h", "")  # as in greenlet's wheel
    return directory


def build(wheels: Path, directory: Path) -> Path:
    directory.mkdir()
    argv = [sys.executable, str(ROOT / "deploy/packages/deb.py"), str(wheels), str(directory)]
    env = {**os.environ, "SOURCE_DATE_EPOCH": "1700000000"}
    return Path(subprocess.run(argv, env=env, capture_output=True, text=True, timeout=120, check=True).stdout.strip())


@pytest.fixture(scope="module")
def package(wheels: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    return build(wheels, tmp_path_factory.mktemp("first") / "out")


@pytest.mark.slow
def test_equal_wheels_give_equal_bytes(wheels: Path, package: Path, tmp_path: Path) -> None:
    again = build(wheels, tmp_path / "out")
    assert again.name == package.name
    assert again.read_bytes() == package.read_bytes()


def test_consul_command_is_a_package_of_its_own(package: Path, tmp_path: Path) -> None:
    (optional,) = package.parent.glob("rostra-consul_*_all.deb")
    subprocess.run(["dpkg-deb", "--raw-extract", optional, tmp_path / "root"], check=True)
    assert "\nConflicts: consul," in (tmp_path / "root/DEBIAN/control").read_text()
    subprocess.run(["dpkg-deb", "--extract", package, tmp_path / "root"], check=True)
    assert (tmp_path / "root/usr/bin/consul").resolve() == tmp_path / "root/usr/lib/rostra/bin/rostra"


def test_c_headers_are_left_out(package: Path) -> None:
    assert b"rostra.data" not in subprocess.check_output(["dpkg-deb", "--contents", package])


def test_a_package_says_which_python_it_is_for(package: Path) -> None:
    control = subprocess.run(["dpkg-deb", "-f", package], capture_output=True, text=True, check=True).stdout
    python = "{}.{}".format(*sys.version_info)
    assert f"+py{python}\n" in control
    assert f"Depends: python3 (>= 3.11), python{python}, " in control


def test_a_package_has_units_manual_completion_and_a_configuration_that_stays(package: Path, tmp_path: Path) -> None:
    subprocess.run(["dpkg-deb", "--raw-extract", package, tmp_path], check=True)
    for place in (
        "usr/share/bash-completion/completions/rostra",
        "usr/share/fish/vendor_completions.d/rostra.fish",
        "usr/share/man/man1/rostra.1.gz",
        "usr/share/zsh/vendor-completions/_rostra",
    ):
        assert (tmp_path / place).stat().st_size > 100, place
    for unit in ("rostra.service", "rostra-proxies.service", "rostra-server.service"):
        text = (tmp_path / "usr/lib/systemd/system" / unit).read_text()
        assert "ExecStart=/usr/bin/rostra " in text
        assert not re.search(r"\{[{%#]", text)  # template syntax
        # Only the agent runs the operator's programs, which may need a JIT compiler.
        assert ("\nMemoryDenyWriteExecute=yes\n" in text) == (unit != "rostra.service"), unit
    kept = (tmp_path / "DEBIAN/conffiles").read_text().split()
    assert kept == ["/etc/needrestart/conf.d/rostra.conf", "/etc/rostra.d/site.hcl"]
    for script in ("preinst", "postinst", "prerm", "postrm"):
        subprocess.run(["sh", "-n", tmp_path / "DEBIAN" / script], check=True)
