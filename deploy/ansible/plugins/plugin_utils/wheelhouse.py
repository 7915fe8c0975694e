"""Choose a host's archive. An archive is judged by its first member, `runtime.json`, and not by its name."""

from __future__ import annotations

import glob
import json
import os
import tarfile
import zlib
from collections.abc import Mapping
from typing import Any

Json = Mapping[str, Any]
ARCHIVES_MAX = 32
MANIFEST_BYTES_MAX = 2**20


def choose(pattern: str, host: Json | None, addons: list[str]) -> dict[str, Any]:
    """Return the `archive` for a host, or a `problem`. Without a host, check only the files."""
    try:
        archives = find_archives(pattern)
    except ValueError as error:
        return {"problem": str(error)}
    releases = sorted(set(map(release_of, archives.values())))
    if len(releases) > 1:
        return {"problem": f"rostra_wheelhouse: {pattern} matches the versions {', '.join(releases)}: name one"}
    if host is None:
        return {}
    for archive, manifest in archives.items():
        if manifest["architecture"] == host["machine"] and set(addons) <= manifest["addons"].keys():
            needed = max(_numbers(part["glibc"]) for part in (manifest, *map(manifest["addons"].get, addons)))
            if host["glibc"] >= needed:
                return {"archive": archive}
            found, oldest = (".".join(map(str, version)) for version in (host["glibc"], needed))
            library = f"glibc {found}" if found else "not glibc"
            return {"problem": f"the C library is {library}: use a distribution with glibc {oldest} or later"}
    clouds = " ".join(addon for addon in addons if addon != "envoy")
    options = f"ARCH={host['machine']}" + " ENVOY=1" * ("envoy" in addons) + (clouds and f' CLOUDS="{clouds}"')
    return {
        "problem": f"rostra_wheelhouse: {os.path.basename(pattern)} was not built for {host['machine']}"
        f"{' with ' * bool(addons)}{', '.join(addons)}: use the archive from make wheelhouse {options}"
    }


def offered_instead(pattern: str, host: Json) -> Json:
    """Return the manifest of an archive for the host that differs from the bundle in the wanted version's directory."""
    try:
        manifests = find_archives(pattern).values() if host["bundle"] else ()
    except ValueError:  # a host that has the version needs no archive
        return {}
    others = (one for one in manifests if any(one[name] != value for name, value in host["bundle"].items()))
    return max((one for one in others if one["architecture"] == host["machine"]), key=release_of, default={})


def release_of(manifest: Json) -> str:
    """Return the version with its revision, as in the archive's name."""
    return f"{manifest['version']}-{manifest['revision']}"


def find_archives(pattern: str) -> dict[str, Json]:
    """Return the manifest of each archive that matches. Raises ValueError."""
    paths = [pattern] if os.path.isfile(pattern) else sorted(glob.glob(pattern))
    if not paths:
        built = ", ".join(sorted(glob.glob("build/rostra-*64.tar.gz"))[:ARCHIVES_MAX])
        remedy = f"name one of {built}" if built else "build it with make wheelhouse"
        raise ValueError(f"rostra_wheelhouse: {pattern} is not on the controller: {remedy}")
    if len(paths) > ARCHIVES_MAX:
        raise ValueError(f"rostra_wheelhouse: {pattern} matches more than {ARCHIVES_MAX} files: narrow it")
    return {path: _manifest_of(path) for path in paths}


def _manifest_of(archive: str) -> Json:
    try:
        with tarfile.open(archive) as tar:
            first = tar.next()
            if first and first.isfile() and first.name == "./runtime.json":
                return json.loads(tar.extractfile(first).read(MANIFEST_BYTES_MAX))
    except (OSError, EOFError, ValueError, tarfile.TarError, zlib.error) as error:
        raise ValueError(f"rostra_wheelhouse: {archive} cannot be read as an archive: build it again") from error
    raise ValueError(
        f"rostra_wheelhouse: {archive} is not a bundle from make wheelhouse of 0.8.0 or later."
        " To install 0.7.0 or its Envoy on a host that lacks it, run the play with the collection of 0.7.0."
        " That release has no add-ons for rostra_clouds"
    )


def _numbers(version: str) -> list[int]:
    return [int(part) for part in version.split(".")]
