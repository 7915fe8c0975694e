"""Build the Debian packages: `make deb` and `make envoy-deb`. Equal bundles give equal bytes."""

import hashlib
import inspect
import re
import runpy
import time
from pathlib import Path

import contents
from contents import Package, filled, write
from wheels import EPOCH

ARCHITECTURES = {"x86_64": "amd64", "aarch64": "arm64", "": "all"}
SCRIPTS = ("preinst", "postinst", "prerm", "postrm")


def pack(package: Package, output: Path) -> Path:
    """Write a package into the directory `output`, and return its path."""
    root = package.root
    version = f"{package.version}-{package.revision}" if package.revision else package.version
    architecture = ARCHITECTURES[package.architecture]
    scripts = {}
    if package.name == "rostra":
        write(root, _debian_files(version))
        scripts = _scripts(root)
    files = [path for path in sorted(root.rglob("*")) if path.is_file(follow_symlinks=False)]
    size_kib = sum(file.stat().st_size // 1024 + 1 for file in files)
    control = {
        "control": filled("control.j2", package=package, version=version, architecture=architecture, size_kib=size_kib),
        "md5sums": "".join(f"{_md5(file)}  {file.relative_to(root)}\n" for file in files),
    }
    if settings := [file for file in files if file.is_relative_to(root / "etc")]:
        control["conffiles"] = "".join(f"/{file.relative_to(root)}\n" for file in settings)
    write(root / "DEBIAN", control | scripts)
    for name in scripts:
        (root / "DEBIAN" / name).chmod(0o755)
    target = output / f"{package.name}_{version}_{architecture}.deb"
    # With more threads than one, the bytes would depend on the machine.
    environment = {"DPKG_DEB_THREADS_MAX": "1", "SOURCE_DATE_EPOCH": str(EPOCH)}
    contents.run("dpkg-deb", "--root-owner-group", "-Zxz", "-z1", "--build", root, target, **environment)
    return target


def _debian_files(version: str) -> dict[str, str]:
    moment = time.strftime("%a, %d %b %Y %H:%M:%S +0000", time.gmtime(EPOCH))
    return {
        "usr/share/doc/rostra/changelog.Debian.gz": filled("changelog.j2", version=version, moment=moment),
        "usr/share/lintian/overrides/rostra": (contents.HERE / "lintian-overrides").read_text(),
    }


def _scripts(root: Path) -> dict[str, str]:
    values = contents.script_values(root, invoke="deb-systemd-invoke")
    values["cluster_check"] = _cluster_check(contents.site_packages(root) / "rostra")
    return {name: filled(f"scripts/{name}.j2", **values) for name in SCRIPTS}


def _cluster_check(source: Path) -> str:
    """Return the source of `find_obstacles` and of what it calls. `preinst` needs them before they are unpacked."""
    is_outdated_release = runpy.run_path(str(source / "wire/feature_level.py"))["is_outdated_release"]
    obstacles = (source / "cli/commands/shared/upgrade_obstacles.py").read_text()
    return inspect.getsource(is_outdated_release) + re.sub(r"(?m)^from (__future__|rostra)\b.*\n", "", obstacles)


def _md5(file: Path) -> str:
    return hashlib.md5(file.read_bytes(), usedforsecurity=False).hexdigest()


if __name__ == "__main__":
    contents.main(pack)
