#!/usr/bin/python
"""Inspect a host for the role's preflight. This runs on any Python that Ansible supports."""

from __future__ import annotations

DOCUMENTATION = r"""
module: rostra_host_info
short_description: Inspect a host before Rostra is installed
version_added: 0.5.0
description:
  - Internal to the role C(rostra). It changes nothing.
author:
  - The authors of Rostra (@rostra)
options:
  python:
    description: The only Python to try. If it is empty, the module searches the path.
    type: str
    required: true
  version_dir:
    description: The directory of the version to install.
    type: path
    required: true
  config_dir:
    description: The configuration directory.
    type: path
    required: true
  data_dir:
    description: The data directory.
    type: path
    required: true
  user:
    description: The user of the units.
    type: str
    required: true
  server:
    description: Whether the host is a server.
    type: bool
    required: true
"""

EXAMPLES = r"""
- name: Inspect the host
  rostra.rostra.rostra_host_info:
    python: ""
    version_dir: /opt/rostra/0.5.0
    config_dir: /etc/rostra.d
    data_dir: /var/lib/rostra
    user: rostra
    server: false
"""

RETURN = r"""
host:
  description: The platform, its Python interpreters, and the state of an earlier installation.
  returned: always
  type: dict
"""

import grp
import hashlib
import json
import os
import platform
import pwd
import re
import shutil
import stat
from pathlib import Path
from typing import Any

from ansible.module_utils.basic import AnsibleModule

PYTHONS = ("/usr/bin/python3", "python3.14", "python3.13", "python3.12", "python3.11", "python3")
UNITS = Path("/etc/systemd/system")
#: The units' sandbox hides these directories.
HIDDEN = ("/home/", "/root/", "/run/user/", "/tmp/", "/var/tmp/")  # noqa: S108
PROBE = """
import hashlib, importlib.util, json, os, sys
try:
    has_blake2 = bool(hashlib.blake2b(digest_size=16))
except Exception:
    has_blake2 = False
print(json.dumps({
    "path": os.path.realpath(sys.executable),
    "library": os.path.realpath(os.__file__),
    "version": "%d.%d" % sys.version_info[:2],
    "release": sys.version_info.releaselevel,
    "has_blake2": has_blake2,
    "has_venv": bool(importlib.util.find_spec("ensurepip")),
    "missing": [name for name in sys.argv[1:] if not importlib.util.find_spec("_" + name)],
}))
"""


def read(path: str | Path) -> str:
    """Return a file's text, or "" if it cannot be read."""
    try:
        return Path(path).read_text(encoding="utf-8")
    except OSError:
        return ""


def numbers(text: str) -> list[int]:
    return [int(word) for word in re.findall(r"\d+", text)]


def nearest_existing(path: Path) -> Path:
    return next(place for place in (path, *path.parents) if place.exists())


def is_private(path: Path) -> bool:
    """Return whether the modes of `path` and its parents keep other users from reading it."""
    return not path.stat().st_mode & stat.S_IROTH or any(not up.stat().st_mode & stat.S_IXOTH for up in path.parents)


def problem_of(python: dict[str, Any]) -> str:
    """Return why the units cannot run on this interpreter, or ""."""
    files = (python["path"], python["library"])
    if numbers(python["version"]) < [3, 11]:
        return "is too old"
    if python["release"] != "final":
        return "is a prerelease (install a final release under /opt, such as from uv or conda)"
    if any(file.startswith(HIDDEN) for file in files):
        return "is in a home or temporary directory, which the units cannot read (install it under /opt)"
    if any(is_private(Path(file)) for file in files if os.path.exists(file)):
        return "cannot be read by other users (run chmod -R a+rX on its installation)"
    if not python["has_blake2"]:
        return "refuses the hash function BLAKE2, as in FIPS mode (Rostra needs a host without FIPS mode)"
    if python["missing"]:
        return f"was built without {' and '.join(python['missing'])}"
    return ""


def inspect_python(module: AnsibleModule, program: str) -> dict[str, Any]:
    needed = ["ssl", "ctypes", "sqlite3"] if module.params["server"] else ["ssl", "ctypes"]
    output = module.run_command(["timeout", "60", program, "-IBc", PROBE, *needed])[1]
    try:
        python = json.loads(output)
    except ValueError:
        return {"path": program, "version": "", "problem": "cannot be run as Python 3"}
    return {**python, "problem": problem_of(python)}


def pythons(module: AnsibleModule) -> list[dict[str, Any]]:
    """Return the host's interpreters, the preferred one first."""
    if module.params["python"]:
        return [inspect_python(module, module.params["python"])]
    directories = ("/usr/bin", "/usr/local/bin", *os.get_exec_path())
    found = [shutil.which(name, path=directory) for name in PYTHONS for directory in directories]
    return [inspect_python(module, path) for path in dict.fromkeys(os.path.realpath(one) for one in found if one)]


def systemd_version(module: AnsibleModule) -> int:
    """Return the version of systemd, or 0 if it is not running."""
    if not os.path.isdir("/run/systemd/system"):
        return 0
    return numbers(module.run_command(["systemctl", "--version"], check_rc=True)[1])[0]


def runs_firewalld(module: AnsibleModule) -> bool:
    if not module.get_bin_path("firewall-cmd") or not module.get_bin_path("systemctl"):
        return False
    return module.run_command(["systemctl", "is-active", "firewalld.service"])[0] == 0


def system(module: AnsibleModule) -> dict[str, Any]:
    library, version = platform.libc_ver()
    return {
        "machine": platform.machine(),
        "kernel": numbers(platform.release())[:2],
        "glibc": numbers(version)[:2] if library == "glibc" else [],
        "systemd": systemd_version(module),
        "pythons": pythons(module),
        "nft": module.get_bin_path("nft") or "",
        "missing_programs": [name for name in ("tar", "gzip", "/bin/kill") if not shutil.which(name)],
        "has_dpkg": bool(shutil.which("dpkg") and read("/etc/debian_version")),
        "has_firewalld": runs_firewalld(module),
        "searches_usr_local": "/usr/local/bin" in os.get_exec_path(),
        "ephemeral_ports": numbers(read("/proc/sys/net/ipv4/ip_local_port_range")) or [0, 0],
        "ptrace_scope": int(read("/proc/sys/kernel/yama/ptrace_scope") or 0),
        "destroys_sockets": "CONFIG_INET_DIAG_DESTROY is not set" not in read(f"/boot/config-{platform.release()}"),
    }


def account(name: str) -> list[str]:
    try:
        user = pwd.getpwnam(name)
        return [grp.getgrgid(user.pw_gid).gr_name, user.pw_dir, user.pw_shell]
    except KeyError:
        return []


def anchors(data_dir: Path) -> list[str]:
    """Return the hashes of the cluster CA's certificates that the host trusts."""
    try:
        certificates = json.loads(read(data_dir / "tls/trust.json"))["anchors_pem"]
    except (ValueError, KeyError):
        return []
    return [hashlib.sha256(pem.strip().encode()).hexdigest() for pem in certificates]


def units() -> dict[str, str]:
    """Return the hashes of the unit files that have the right owner and mode."""
    hashes = {}
    for path in UNITS.glob("rostra*.service"):
        found = path.lstat()
        if (found.st_mode, found.st_uid, found.st_gid) == (0o100644, 0, 0):
            hashes[path.name] = hashlib.sha256(path.read_bytes()).hexdigest()
    return hashes


def installation(given: dict[str, Any]) -> dict[str, Any]:
    version_dir = Path(given["version_dir"])
    config_dir = Path(given["config_dir"])
    data_dir = Path(given["data_dir"])
    has_version = (version_dir / "complete").exists() and (version_dir / "bin/python").exists()
    directories = (version_dir.parent, config_dir, data_dir)
    return {
        "account": account(given["user"]),
        "anchors": anchors(data_dir),
        "units": units(),
        "free_mb": shutil.disk_usage(nearest_existing(data_dir)).free // 2**20,
        "hidden_directories": [str(path) for path in directories if str(path.resolve()).startswith(HIDDEN)],
        "is_noexec": bool(os.statvfs(nearest_existing(version_dir)).f_flag & os.ST_NOEXEC),
        "is_new": not (data_dir / "node-id").exists(),
        "has_package": os.path.exists("/usr/lib/systemd/system/rostra.service"),
        "has_own_unit": (UNITS / "rostra.service").exists(),
        "has_rules": (UNITS / "rostra-firewall.service").exists(),
        "has_opened_ports": (config_dir / "firewalld.ports").exists(),
        "has_version": has_version,
        "has_private_version": has_version and not (version_dir / "bin").stat().st_mode & stat.S_IXOTH,
        "has_envoy": has_version and (version_dir / "complete-envoy").exists(),
    }


def main() -> None:
    types = {
        "python": "str",
        "version_dir": "path",
        "config_dir": "path",
        "data_dir": "path",
        "user": "str",
        "server": "bool",
    }
    options = {name: {"type": kind, "required": True} for name, kind in types.items()}
    module = AnsibleModule(argument_spec=options, supports_check_mode=True)
    module.exit_json(changed=False, host={**system(module), **installation(module.params)})


if __name__ == "__main__":
    main()
