"""Refuse to build from a checkout whose symbolic links are broken. All metadata is in pyproject.toml.

`src/rostra/` links to the top-level packages. If the links are lost, setuptools silently builds an empty wheel.
"""

from pathlib import Path

from setuptools import setup

PACKAGES = ("acl", "agent", "cli", "connect", "connect_proxy", "dns", "mesh", "runtime", "server", "wire")

source = Path(__file__).parent / "src/rostra"
broken = [name for name in PACKAGES if not (source / name / "__init__.py").is_file()]
if broken:
    raise SystemExit(
        f"cannot build Rostra: these symbolic links in src/rostra are missing or broken: {', '.join(broken)}. "
        "Clone the repository again with `git clone -c core.symlinks=true`, on a file system that supports links."
    )
setup()
