"""The packages for the lab's hosts: the wheels of a release, and the Debian package."""

import zipfile
from pathlib import Path

from tests.lab import hosts
from tests.support.lab.collection import wheels_of
from tests.support.releases import release


def released_wheelhouse(lab: hosts.Lab, version: str) -> Path:
    wheels = wheels_of(lab, version)
    (ours,) = wheels.glob("rostra-*.whl")
    with zipfile.ZipFile(ours) as wheel:
        metadata = {name: wheel.read(name) for name in wheel.namelist() if not name.startswith("rostra/")}
    released = Path(release(version, lab.directory)["PYTHONPATH"])
    with zipfile.ZipFile(ours, "w") as wheel:
        for name, content in metadata.items():
            wheel.writestr(name, content)
        for path in (released / "rostra").rglob("*"):
            if path.is_file() and path.suffix != ".pyc":
                wheel.write(path, path.relative_to(released))
    archive = lab.directory / f"rostra-{version}.tar.gz"
    hosts.run("tar", "-C", str(wheels), "-chzf", str(archive), ".")
    return archive


UNITS = ("rostra-server.service", "rostra.service")


def install(host: hosts.Host, package: Path) -> str:
    (host.directory / "root/srv" / package.name).write_bytes(package.read_bytes())
    return host.said("apt-get", "install", "--yes", f"/srv/{package.name}")
