"""Build the RPMs: `make rpm` and `make envoy-rpm`. Equal bundles give equal bytes."""

import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

import contents
from contents import Package
from wheels import EPOCH


def pack(package: Package, output: Path) -> Path:
    """Write a package into the directory `output`, and return its path."""
    root = package.root
    steps = ""
    if package.name == "rostra":
        (root / "usr/share/zsh/vendor-completions").rename(root / "usr/share/zsh/site-functions")
        steps = str(contents.script_values(root, invoke="systemctl")["steps"]).replace("%", "%%")
    paths = [f"/{path.relative_to(root)}" for path in _owned(root)]
    with tempfile.TemporaryDirectory() as top:
        spec = Path(top, "package.spec")
        spec.write_text(contents.filled("spec.j2", package=package, paths=paths, steps=steps))
        _rpmbuild(spec, package.architecture or "noarch")
        (built,) = Path(top).glob("RPMS/*/*.rpm")
        return Path(shutil.move(built, output / built.name))


def _owned(directory: Path) -> Iterator[Path]:
    """Yield the package's files and own directories.

    /etc/rostra.d is not among them, because each upgrade would reset its owner and its mode.
    """
    for path in sorted(directory.iterdir()):
        if path.is_dir() and (path.name == "rostra.d" or not path.name.startswith("rostra")):
            yield from _owned(path)
        else:
            yield path


def _rpmbuild(spec: Path, architecture: str) -> None:
    """Build in the directory of `spec`. Exits with rpmbuild's output if it fails."""
    epoch = f"SOURCE_DATE_EPOCH={EPOCH}"
    words = ["env", epoch, "rpmbuild", "-bb", f"--target={architecture}-linux", f"--define=_topdir {spec.parent}", spec]
    done = subprocess.run(words, capture_output=True, text=True, check=False)
    if done.returncode:
        sys.exit(f"rpmbuild failed:\n{done.stdout}{done.stderr}")


if __name__ == "__main__":
    contents.main(pack)
