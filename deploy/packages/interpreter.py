"""The bundle's CPython: conda-forge's build, reduced to what Rostra needs, and isolated from the host's Python."""

import asyncio
import json
import os
import shutil
import tempfile
from pathlib import Path

import build_cache
import elf
import rattler
from rattler.exceptions import GatewayError, InstallerError, SolverError

#: conda's name for each architecture.
SUBDIRS = {"x86_64": "linux-64", "aarch64": "linux-aarch64"}
#: The oldest glibc of a supported host.
GLIBC = "2.28"
#: The packages with files in the bundle. The other dependencies of `python` serve only modules that are dropped.
PACKAGES = "python openssl libsqlite libffi libzlib libexpat bzip2 liblzma zstd libmpdec libuuid".split()  # noqa: SIM905
#: OpenSSL reads PREFIX/ssl/openssl.cnf, which can load code. Nobody can create a directory in /proc, whereas
#: /nonexistent is the home directory of system users, which a login can create for one of them.
PREFIX = "/proc/nonexistent"
_CHANNEL = os.environ.get("ROSTRA_CONDA_CHANNEL") or "conda-forge"
_REMEDY = "If this machine cannot reach conda-forge, set ROSTRA_CONDA_CHANNEL to the URL of a mirror"
_DROPPED = shutil.ignore_patterns(
    *("__pycache__", "site-packages", "config-3.*", "*.orig", "ensurepip", "venv", "pydoc_data"),
    *("test", "_test*", "_ctypes_test.*", "_xxtestfuzz.*", "xxlimited*", "xxsubtype.*"),
    *("tkinter", "_tkinter.*", "idlelib", "turtle*", "curses", "_curses*", "readline.*.so"),
)


def lock_of(architecture: str) -> Path:
    return build_cache.HERE / f"locks/python-{architecture}.json"


def locked(architecture: str) -> dict[str, dict[str, str]]:
    """Return the locked conda packages by name."""
    return {package["name"]: package for package in json.loads(lock_of(architecture).read_text())}


def series(architecture: str) -> str:
    """Return the locked Python version without its patch number."""
    return locked(architecture)["python"]["version"].rpartition(".")[0]


def newest(python: str, architecture: str) -> str:
    """Return the content of a lock with the newest packages for a Python version such as 3.14."""
    host = {"__glibc": GLIBC, "__linux": "4.18", "__unix": "0"}
    solving = rattler.solve(
        [_CHANNEL],
        [f"python {python}.* *_cp{python.replace('.', '')}"],  # not the free-threaded build
        gateway=rattler.Gateway(cache_dir=build_cache.CACHE / "repodata"),
        platforms=[SUBDIRS[architecture], "noarch"],
        virtual_packages=[
            rattler.GenericVirtualPackage(rattler.PackageName(name), rattler.Version(version), rattler.BuildString("0"))
            for name, version in host.items()
        ],
        constraints=["icu <0"],  # some builds of libsqlite need ICU, which is larger than Python
    )
    try:
        records = {record.name.normalized: record for record in asyncio.run(solving)}
    except (GatewayError, SolverError) as error:
        raise SystemExit(f"cannot find Python {python} for {architecture}: {error}\n{_REMEDY}") from None
    packages = [
        {
            "name": name,
            "version": str(record.version),
            "build": str(record.build),
            "file": record.file_name,
            "sha256": record.sha256.hex(),
            "license": record.license,
        }
        for name, record in sorted(records.items())
        if name in PACKAGES
    ]
    return json.dumps(packages, indent=2) + "\n"


def tree(architecture: str) -> Path:
    """Return the cached directory with `bin/python` and its libraries, without bytecode."""
    return build_cache.part(f"python-{architecture}", [lock_of(architecture)], lambda root: _make(root, architecture))


def _make(root: Path, architecture: str) -> None:
    python = f"python{series(architecture)}"
    with tempfile.TemporaryDirectory(dir=build_cache.CACHE) as scratch:
        environment = Path(scratch)
        _install(environment, architecture)
        shutil.copytree(environment / "lib" / python, root / "lib" / python, ignore=_DROPPED)
        (root / "bin").mkdir()
        shutil.copy(environment / "bin" / python, root / "bin/python")
        binaries = [root / "bin/python", *root.glob("lib/*/lib-dynload/*.so")]
        for binary in binaries:  # grows by the libraries that each needs
            binary.write_bytes(elf.without_debug_info(binary.read_bytes()))
            for name in elf.needs(binary).libraries:
                if (environment / "lib" / name).exists() and not (root / "lib" / name).exists():
                    binaries.append(Path(shutil.copy(environment / "lib" / name, root / "lib" / name)))
        for record in map(rattler.PrefixRecord.from_path, environment.glob("conda-meta/*.json")):
            if (texts := record.extracted_package_dir / "info/licenses").exists():  # SQLite is in the public domain
                shutil.copytree(texts, root / "licenses" / record.name.normalized)
    # With this file, Python ignores PYTHONPATH, PYTHONHOME, the working directory and the user's site-packages.
    paths = [f"../lib/{python}{below}\n" for below in ("", "/lib-dynload", "/site-packages")]
    (root / "bin/python._pth").write_text("".join(paths) + "import site\n")
    # A running supervisor of proxies recognizes an installation by this file, also that of a later version.
    (root / "pyvenv.cfg").write_text("include-system-site-packages = false\n")


def _install(environment: Path, architecture: str) -> None:
    subdir = SUBDIRS[architecture]
    channel = rattler.Channel(_CHANNEL).base_url
    records = []
    for name, package in locked(architecture).items():
        build, checksum = rattler.BuildString(package["build"]), bytes.fromhex(package["sha256"])
        record = rattler.PackageRecord(name, package["version"], build, 0, subdir, sha256=checksum)
        records.append(rattler.RepoDataRecord(record, package["file"], f"{channel}{subdir}/{package['file']}", channel))
    installing = rattler.install(
        records,
        environment,
        cache_dir=build_cache.CACHE / "conda" / subdir,
        platform=rattler.Subdir(subdir),
        show_progress=False,
        alternative_target_prefix=PREFIX,
    )
    try:
        asyncio.run(installing)
    except InstallerError as error:
        raise SystemExit(f"cannot install the packages of {lock_of(architecture)}: {error}\n{_REMEDY}") from None
