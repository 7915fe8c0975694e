"""An archive with the layout of a bundle, but without a program, for the tests of the collection's installer."""

import io
import json
import tarfile
from collections.abc import Iterable
from pathlib import Path


def write_bundle(directory: Path, addons: Iterable[str] = (), **described: object) -> Path:
    """Write the archive under its usual name. `described` replaces entries of its `runtime.json`."""
    manifest = {"version": "1.2.3", "revision": 1, "architecture": "x86_64", "glibc": "2.28", "id": "a"} | described
    manifest["addons"] = {name: {"glibc": "2.30" if name == "envoy" else "2.28"} for name in addons}
    files = {"runtime.json": json.dumps(manifest), "bin/python": "", "bin/rostra": "#!/bin/sh\nmain()\n"}
    files |= {f"addons/{name}/{name}.py": "" for name in addons}
    directory.mkdir(exist_ok=True)
    archive = directory / "rostra-{version}-{revision}-{architecture}.tar.gz".format(**manifest)
    with tarfile.open(archive, "w:gz") as tar:
        for name, text in files.items():
            member = tarfile.TarInfo(f"./{name}")
            member.size = len(text)
            member.mode = 0o755 if name.startswith("bin/") else 0o644
            tar.addfile(member, io.BytesIO(text.encode()))
    return archive
