"""Regenerate agent/ui/static/vendor/ from npm packages: `python deploy/packages/vendor.py`.

A package is accepted only if it has the hash listed here. To upgrade one, change its version, and then its hash, which
the error prints. `SHA256SUMS` lists the hash of each written file, and a test compares them.
"""

import hashlib
import re
import subprocess
import tarfile
import tempfile
from pathlib import Path

VENDOR = Path(__file__).parents[2] / "agent/ui/static/vendor"
#: By package: the SHA-256 of its archive, and our name for each file of it.
PACKAGES = {
    "preact@11.3.0": (
        "71d9220b2cab59f8c3a67dda7eca0329206a16b417cd50a1a06974a32bd09a71",
        {"dist/preact.mjs": "preact.js", "hooks/dist/hooks.mjs": "hooks.js", "LICENSE": "preact.LICENSE"},
    ),
    "htm@3.1.1": (
        "2425b9bee11409177bcabc7f32e319926fc6690c1701c0b257c88bdff2d5ba90",
        {"dist/htm.mjs": "htm.js", "LICENSE": "htm.LICENSE"},
    ),
    "@dagrejs/dagre@3.1.5": (
        "dc352ee4e09d57d057d1770426dde7a3e5a736cbf6b82dda228e8abf5929df89",
        {"dist/dagre.esm.js": "dagre.js", "LICENSE": "dagre.LICENSE"},
    ),
    "diff@10.0.1": (
        "e595ec689472c6c04288de20f57be56dec9ac49c6e6d9026a519123746d24eae",
        {
            "libesm/diff/array.js": "jsdiff.js",
            "libesm/diff/base.js": "jsdiff-base.js",
            "libesm/util/yield.js": "jsdiff-yield.js",
            "LICENSE": "jsdiff.LICENSE",
        },
    ),
}
#: The imports that must name our files. A bare import would need an inline import map.
IMPORTS = {
    b'from"preact"': b'from"./preact.js"',
    b"from './base.js'": b"from './jsdiff-base.js'",
    b"from '../util/yield.js'": b"from './jsdiff-yield.js'",
}


def main() -> None:
    files = {}
    for package, (wanted, names) in PACKAGES.items():
        with tempfile.TemporaryDirectory() as directory:
            subprocess.run(["npm", "pack", "--silent", "--ignore-scripts", package], cwd=directory, check=True)
            (archive,) = Path(directory).iterdir()
            if (found := hashlib.sha256(archive.read_bytes()).hexdigest()) != wanted:
                raise SystemExit(f"{package} has the hash {found}, not {wanted}: nothing was written")
            with tarfile.open(archive) as packed:
                for theirs, ours in names.items():
                    files[ours] = _for_browsers(packed.extractfile(f"package/{theirs}").read())
    for old in VENDOR.iterdir():
        old.unlink()
    for name, content in files.items():
        (VENDOR / name).write_bytes(content)
    sums = [f"{hashlib.sha256(content).hexdigest()}  {name}\n" for name, content in sorted(files.items())]
    (VENDOR / "SHA256SUMS").write_text("".join(sums))


def _for_browsers(content: bytes) -> bytes:
    """Rewrite the imports, and remove references to source maps."""
    for theirs, ours in IMPORTS.items():
        content = content.replace(theirs, ours)
    return re.sub(rb"//# sourceMappingURL=\S+\n?", b"", content)


if __name__ == "__main__":
    main()
