"""The bundle's Python packages: the locked wheels, and the wheel of the working tree."""

import os
import shutil
import subprocess
import sys
import tempfile
import tomllib
from importlib import metadata
from pathlib import Path

import build_cache
from build_cache import CONSTRAINTS, REPO

#: The time of every file that is built, unless SOURCE_DATE_EPOCH gives one: the start of 2026.
EPOCH = int(os.environ.get("SOURCE_DATE_EPOCH") or 1767225600)
#: The name of the lock with Rostra's own dependencies. Each other lock is named after an extra of pyproject.toml.
BASE = "rostra"


def lock_of(name: str) -> Path:
    return build_cache.HERE / f"locks/{name}.txt"


def pinned(name: str, python: str, without: list[str]) -> str:
    """Return the content of a lock, with the versions of constraints.txt and without the packages `without`."""
    project = tomllib.loads((REPO / "pyproject.toml").read_text())["project"]
    wanted = project["dependencies"] if name == BASE else project["optional-dependencies"][name]
    return _uv(
        f"lock the wheels of '{name}'",
        *("pip", "compile", "-", f"--constraints={CONSTRAINTS}", f"--python-version={python}", "--refresh"),
        *("--python-platform=x86_64-manylinux_2_31", "--generate-hashes", "--no-header", "--no-annotate"),
        *(f"--no-emit-package={package}" for package in without),
        given="\n".join(wanted),
    )


def install_locked(name: str, target: Path, python: str, platform: str) -> None:
    """Unpack the wheels of a lock into `target`. Exits if one has another checksum."""
    # pysyncobj is published only as source, which is pure Python.
    options = "--require-hashes", "--only-binary=:all:", "--no-binary=pysyncobj", f"--python-platform={platform}"
    _install(f"the wheels of {lock_of(name)}", target, python, *options, f"--requirements={lock_of(name)}")


def install_own(target: Path, python: str) -> None:
    _install("Rostra's wheel", target, python, str(own()))


def own() -> Path:
    """Return the cached wheel of the working tree."""
    return next(build_cache.part(f"wheel-{EPOCH}", sources(), _build_own).glob("*.whl"))


def sources() -> list[Path]:
    """Return the files from which Rostra's wheel is built."""
    files = [file for name in ("pyproject.toml", "setup.py", "README.md", "LICENSE*") for file in REPO.glob(name)]
    found = (REPO / "src/rostra").rglob("*", recurse_symlinks=True)
    return files + [path for path in found if path.is_file() and "__pycache__" not in path.parts]


def versions(directory: Path) -> dict[str, str]:
    """Return the version of each package that is installed in a directory."""
    return dict(sorted((one.name, one.version) for one in metadata.distributions(path=[str(directory)])))


def _build_own(directory: Path) -> None:
    # In the working tree, setuptools would also pack the deleted modules that an earlier build left in build/lib.
    with tempfile.TemporaryDirectory() as scratch:
        for file in sources():
            copy = Path(scratch, file.relative_to(REPO))
            copy.parent.mkdir(parents=True, exist_ok=True)
            shutil.copyfile(file, copy)
            copy.chmod(0o644)
        options = f"--build-constraints={CONSTRAINTS}", f"--out-dir={directory}"
        _uv("build Rostra's wheel", "build", "--wheel", *options, scratch)


def _install(what: str, target: Path, python: str, *arguments: str) -> None:
    _uv(
        f"install {what}",
        *("pip", "install", f"--target={target}", f"--python-version={python}", f"--build-constraints={CONSTRAINTS}"),
        *("--no-deps", "--link-mode=copy", "--no-installer-metadata", "--no-compile-bytecode", *arguments),
    )
    # Generated commands name the Python of this build, and RECORD has their checksums.
    commands = [file for file in target.glob("bin/*") if file.read_bytes().startswith(b"#!")]
    for file in (*commands, *target.glob("*.dist-info/RECORD"), *target.glob(".lock")):
        file.unlink()
    if not any(target.glob("bin/*")):
        shutil.rmtree(target / "bin", ignore_errors=True)
    shutil.rmtree(target / "include", ignore_errors=True)


def _uv(purpose: str, *arguments: str, given: str = "") -> str:
    command = [sys.executable, "-m", "uv", *arguments, "--quiet", "--system-certs", f"--python={sys.executable}"]
    environment = os.environ | {"SOURCE_DATE_EPOCH": str(EPOCH), "UV_CACHE_DIR": str(build_cache.CACHE / "uv")}
    done = subprocess.run(command, input=given, stdout=subprocess.PIPE, text=True, env=environment, umask=0o022)
    if done.returncode:
        raise SystemExit(f"cannot {purpose}: see uv's error above. To use a mirror of PyPI, set UV_DEFAULT_INDEX")
    return done.stdout
