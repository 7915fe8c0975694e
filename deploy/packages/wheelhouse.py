"""Pack the archives of `make wheelhouse`, with the bundle of one architecture in each, and print their paths."""

import argparse
import gzip
import shutil
import tarfile
import tempfile
from pathlib import Path

import bundle
import wheels


def pack(root: Path, archive: Path) -> None:
    """Write a reproducible archive. runtime.json comes first, so that Ansible need not read the rest."""
    first = root / "runtime.json"
    with (
        archive.open("wb") as file,
        gzip.GzipFile("", "wb", compresslevel=6, fileobj=file, mtime=0) as packed,
        tarfile.open(fileobj=packed, mode="w", format=tarfile.GNU_FORMAT) as tar,
    ):
        for path in (first, *sorted(set(root.rglob("*")) - {first})):
            tar.add(path, f"./{path.relative_to(root)}", recursive=False, filter=_owned_by_root)


def _owned_by_root(member: tarfile.TarInfo) -> tarfile.TarInfo:
    return member.replace(uid=0, gid=0, uname="root", gname="root", deep=False)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("output", type=Path)
    parser.add_argument("--arch", choices=bundle.ARCHITECTURES, action="append")
    parser.add_argument("--addon", choices=bundle.ADDONS, action="append", default=[])
    given = parser.parse_args()
    wheel = wheels.own()
    shutil.rmtree(given.output / "wheels", ignore_errors=True)
    (given.output / "wheels").mkdir(parents=True)
    shutil.copy(wheel, given.output / "wheels")
    for architecture in given.arch or [bundle.HOST]:
        with tempfile.TemporaryDirectory(dir=given.output) as scratch:
            runtime = bundle.build(Path(scratch, "root"), architecture, given.addon)
            pack(Path(scratch, "root"), Path(scratch, "archive"))
            name = "rostra-{version}-{revision}-{architecture}.tar.gz".format_map(runtime)
            print(Path(scratch, "archive").replace(given.output / name))


if __name__ == "__main__":
    main()
