"""Write the CycloneDX list of a bundle: sbom.json, or with --arch, sbom-ARCHITECTURE.json. Print the paths.

It has the wheels, the interpreter and its shared libraries. If a wheel lists what is compiled into it, as cryptography
does for its own OpenSSL, those parts are nested in the wheel's component.
"""

import argparse
import json
import shutil
import subprocess
import sys
import tempfile
import venv
from pathlib import Path
from typing import Any

import bundle
import interpreter
from cyclonedx.schema import SchemaVersion
from cyclonedx.validation.json import JsonStrictValidator

type Component = dict[str, Any]


def describe(root: Path, runtime: dict[str, Any]) -> str:
    """Return the SBOM of the bundle in `root`, whose runtime.json is given."""
    metadata = [*root.glob("lib/*/site-packages/*.dist-info"), *root.glob("addons/*/*.dist-info")]
    sbom = _of_wheels(metadata)
    by_name = {directory.name.lower().partition("-")[0]: directory for directory in metadata}
    for component in sbom["components"]:
        if parts := _compiled_into(by_name[component["name"].lower().replace("-", "_")]):
            component["components"] = parts
    libraries = [_library(package, runtime["architecture"]) for package in runtime["libraries"]]
    sbom["components"] += libraries
    sbom["dependencies"] += [{"ref": library["bom-ref"]} for library in libraries]
    version = "{version}-{revision}".format_map(runtime)
    sbom["metadata"]["component"] = {"type": "application", "name": "rostra", "version": version}
    text = json.dumps(sbom, indent=2, sort_keys=True) + "\n"
    if error := JsonStrictValidator(SchemaVersion.from_version(sbom["specVersion"])).validate_str(text):
        raise SystemExit(f"the SBOM does not match CycloneDX {sbom['specVersion']}: {error}")
    return text


def _of_wheels(metadata: list[Path]) -> dict[str, Any]:
    # cyclonedx-py runs an environment's Python, and the bundle's may be for another architecture.
    with tempfile.TemporaryDirectory() as scratch:
        venv.create(scratch, symlinks=True)
        (site,) = Path(scratch).glob("lib/*/site-packages")
        for directory in metadata:
            shutil.copytree(directory, site / directory.name, dirs_exist_ok=True)
        command = [sys.executable, "-m", "cyclonedx_py", "environment", "-E", "--output-reproducible", scratch]
        return json.loads(subprocess.run(command, stdout=subprocess.PIPE, check=True).stdout)


def _compiled_into(metadata: Path) -> list[Component]:
    """Return the components in a wheel's own SBOMs, without their references to the machine that built the wheel."""
    parts = []
    for file in sorted(metadata.glob("sboms/*.json")):
        for component in json.loads(file.read_text()).get("components", ()):
            part = {key: component[key] for key in ("type", "name", "version", "purl", "licenses") if key in component}
            if part not in parts and "file://" not in part.get("purl", ""):
                parts.append(part)
    return parts


def _library(package: dict[str, str], architecture: str) -> Component:
    qualifiers = f"build={package['build']}&channel=conda-forge&subdir={interpreter.SUBDIRS[architecture]}"
    purl = f"pkg:conda/{package['name']}@{package['version']}?{qualifiers}"
    return {
        "type": "library",
        "bom-ref": purl,
        "name": package["name"],
        "version": package["version"],
        "purl": purl,
        "hashes": [{"alg": "SHA-256", "content": package["sha256"]}],
        "licenses": [{"expression": package["license"]}],
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("output", type=Path)
    parser.add_argument("--arch", choices=bundle.ARCHITECTURES, action="append")
    parser.add_argument("--addon", choices=bundle.ADDONS, action="append", default=[])
    given = parser.parse_args()
    for architecture in given.arch or [bundle.HOST]:
        file = given.output / (f"sbom-{architecture}.json" if given.arch else "sbom.json")
        with tempfile.TemporaryDirectory(dir=given.output) as root:
            file.write_text(describe(Path(root), bundle.build(Path(root), architecture, given.addon)))
        print(file)


if __name__ == "__main__":
    main()
