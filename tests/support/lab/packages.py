"""The packages for the lab's hosts: variants of the bundle, the archive of a release, and the Debian package."""

import io
import json
import os
import sys
import tarfile
from pathlib import Path

from rostra import __version__
from rostra.wire.feature_level import LEVEL
from tests.lab import hosts
from tests.support.lab.builds import built, locked
from tests.support.lab.collection import released_source

#: The Python of the lab's Debian, on which 0.7.0 runs.
_HOSTS_PYTHON = "3.11"
UNITS = ("rostra-server.service", "rostra.service")


def install(host: hosts.Host, package: Path) -> str:
    (host.directory / "root/srv" / package.name).write_bytes(package.read_bytes())
    return host.said("apt-get", "install", "--yes", f"/srv/{package.name}")


def bundle_of(
    lab: hosts.Lab,
    version: str,
    *,
    revision: int = 1,
    starts: bool = True,
    level: int = LEVEL,
    base: Path | None = None,
) -> Path:
    """Return a copy of `base`, by default this checkout's archive, that claims to be another release."""
    edits = {
        "runtime.json": lambda text: json.dumps(json.loads(text) | {"version": version, "revision": revision}),
        "rostra/__init__.py": lambda text: text.replace(__version__, version),
        f"rostra-{__version__}.dist-info/METADATA": lambda text: text.replace(__version__, version),
        "rostra/server/run.py": lambda text: text if starts else f"{text}\nraise SystemExit('I am broken')\n",
        "rostra/wire/feature_level.py": lambda text: text.replace(f"\nLEVEL = {LEVEL}", f"\nLEVEL = {level}"),
    }
    archive = lab.directory / f"rostra-{version}-{revision}-{os.uname().machine}.tar.gz"
    with tarfile.open(base or built("wheelhouse")) as old, tarfile.open(archive, "w:gz", compresslevel=1) as new:
        for member in old:
            name = member.name.removeprefix("./").rpartition("/site-packages/")[2]
            if "/__pycache__/" in name and f"{name.replace('/__pycache__/', '/').partition('.')[0]}.py" in edits:
                continue  # Python does not compare the bundle's bytecode with its source
            content = old.extractfile(member) if member.isfile() else None
            if name in edits:
                content = io.BytesIO(edits[name](content.read().decode()).encode())
                member.size = len(content.getvalue())
            member.name = member.name.replace(f"/rostra-{__version__}.dist-info", f"/rostra-{version}.dist-info")
            member.pax_headers = {}
            new.addfile(member, content)
    return archive


def released_wheelhouse(version: str) -> Path:
    """Return the archive, with Envoy, that a release's own Makefile builds for the lab's hosts. It is built once."""
    source = released_source(version)
    machine = os.uname().machine
    archive = source / f"build/rostra-{version}-py{_HOSTS_PYTHON}-{machine}.tar.gz"
    with locked(source):
        if not archive.exists():
            variables = (f"PYTHON={sys.executable}", f"FOR={_HOSTS_PYTHON}", f"ARCH={machine}", "ENVOY=1")
            hosts.run("make", "-s", "-C", str(source), "wheelhouse", *variables, timeout_s=600)
    return archive


def released_wheels(version: str) -> Path:
    """Return a directory with the wheels of `released_wheelhouse`, without Envoy."""
    archive = released_wheelhouse(version)
    wheels = archive.with_name("lab-wheels")
    with locked(wheels):
        if not wheels.exists():
            partial = wheels.with_suffix(".partial")
            with tarfile.open(archive) as tar:
                wanted = [one for one in tar if one.name.endswith(".whl") and "envoy" not in one.name]
                tar.extractall(partial, wanted)
            partial.rename(wheels)
    return wheels


def released_package(version: str, directory: Path) -> Path:
    """Build a release's Debian package with its own builder, for the hosts' Python. It needs the git history."""
    program = "import deb, pathlib, sys; deb.PYTHON = 'python3.11'; print(deb.build(*map(pathlib.Path, sys.argv[1:])))"
    words = (sys.executable, "-c", program, str(released_wheels(version)), str(directory))
    return Path(hosts.run("env", f"PYTHONPATH={released_source(version)}/deploy/packages", *words).strip())
