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
  installation:
    description: The model's C(installation).
    type: dict
    required: true
  envoy_package:
    description: The file name of the wanted Debian package of Envoy, or nothing.
    type: str
    required: true
  address:
    description: The address at which the node will listen.
    type: str
    required: true
  listeners:
    description: The name, address and port of each listener in the wanted configuration.
    type: list
    elements: raw
    default: []
"""

EXAMPLES = r"""
- name: Inspect the host
  rostra.rostra.rostra_host_info:
    installation: "{{ rostra_model.installation }}"
    envoy_package: ""
    address: 10.0.0.11
"""

RETURN = r"""
host:
  description: The platform, and the state of an earlier installation.
  returned: always
  type: dict
"""

import errno
import hashlib
import ipaddress
import json
import os
import platform
import re
import shutil
import socket
from pathlib import Path
from typing import Any

from ansible.module_utils.basic import AnsibleModule
from ansible_collections.rostra.rostra.plugins.module_utils.agent_config import (
    definition_ids,
    kept_settings,
    listeners,
    setting_names,
)
from ansible_collections.rostra.rostra.plugins.module_utils.host_files import HostFiles, link_target
from ansible_collections.rostra.rostra.plugins.module_utils.installation import Installation

UNITS = Path("/etc/systemd/system")
#: The units' sandbox hides these directories.
HIDDEN = ("/home/", "/root/", "/run/user/", "/tmp/", "/var/tmp/")  # noqa: S108
#: The state of a listening socket in /proc/net/tcp.
LISTENING = "0A"
CERTIFICATE = """
import sys, time
from cryptography import x509
certificate = x509.load_pem_x509_certificate(open(sys.argv[1], "rb").read(65536))
print("expired" if certificate.not_valid_after_utc.timestamp() < time.time() else "valid")
print(certificate.subject.get_attributes_for_oid(x509.NameOID.COMMON_NAME)[0].value)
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
        "is_fips": read("/proc/sys/crypto/fips_enabled").strip() == "1",
        "nft": module.get_bin_path("nft") or "",
        "missing_programs": [name for name in ("tar", "gzip", "/bin/kill") if not shutil.which(name)],
        "has_dpkg": bool(shutil.which("dpkg") and read("/etc/debian_version")),
        "has_firewalld": runs_firewalld(module),
        "ephemeral_ports": numbers(read("/proc/sys/net/ipv4/ip_local_port_range")) or [0, 0],
        "ptrace_scope": int(read("/proc/sys/kernel/yama/ptrace_scope") or 0),
        "destroys_sockets": "CONFIG_INET_DIAG_DESTROY is not set" not in read(f"/boot/config-{platform.release()}"),
    }


def anchors(data_dir: Path) -> list[str]:
    """Return the hashes of the cluster CA's certificates that the host trusts."""
    try:
        certificates = json.loads(read(data_dir / "tls/trust.json"))["anchors_pem"]
    except (ValueError, KeyError):
        return []
    return [hashlib.sha256(pem.strip().encode()).hexdigest() for pem in certificates]


def certificate(module: AnsibleModule, file: Path, python: str) -> dict[str, str]:
    """Return the node certificate's name, and whether it is "missing", "expired" or "valid".

    A damaged file counts as valid and has no name, because the agent reports it.
    """
    if not file.exists():
        return {"certificate": "missing", "certified_name": ""}
    words = module.run_command([python, "-IBc", CERTIFICATE, str(file)])[1].split() if os.path.exists(python) else []
    validity, name = words if len(words) == 2 else ("valid", "")
    return {"certificate": validity, "certified_name": name}


def configured(config_dir: Path) -> dict[str, Any]:
    """Return the settings of the previous run that the preflight compares. They include no secret."""
    try:
        config = dict(json.loads(read(config_dir / "rostra.json")))
    except (ValueError, TypeError):
        return {}
    names = ("datacenter", "data_dir", "bind_addr", "retry_join", "server")
    found = {name: config[name] for name in names if name in config}
    found["has_data"] = os.path.exists(f"{config.get('data_dir')}/node-id")
    return {**found, **definition_ids(config), "settings": setting_names(config), "listeners": listeners(config)}


def owner_of(path: Path) -> str:
    """Return the name of a file's owner, or "" if the file or the user does not exist."""
    try:
        return path.owner()
    except (OSError, KeyError):
        return ""


def bind_error(address: str, port: int, kind: int = socket.SOCK_STREAM) -> int:
    """Return the error number of binding to an IP address. It is 0 on success, and for any other kind of address."""
    try:
        with socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET, kind) as probe:
            if kind == socket.SOCK_STREAM:  # closed connections do not keep the agent from listening
                probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            if ":" in address:
                probe.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
            probe.bind((str(ipaddress.ip_address(address)), port))
    except ValueError:
        return 0
    except OSError as error:
        return error.errno
    return 0


def ports_of_user(uid: int) -> set[int]:
    """Return the TCP ports on which a user's processes listen."""
    rows = [line.split() for table in ("tcp", "tcp6") for line in read(f"/proc/net/{table}").splitlines()[1:]]
    return {int(row[1].rpartition(":")[2], 16) for row in rows if row[3] == LISTENING and int(row[7]) == uid}


def unusable_listeners(wanted: list[list[Any]], previous: list[list[Any]], data_dir: Path) -> list[list[Any]]:
    """Return each new listener that an existing node could not open, with the reason."""
    new = [listener for listener in wanted if listener not in previous]
    if not new or not (data_dir / "node-id").exists():
        return []
    own_ports = ports_of_user(data_dir.stat().st_uid)  # a restart frees them
    found = []
    for name, address, port in new:
        error = bind_error(address, port) or (name == "dns" and bind_error(address, port, socket.SOCK_DGRAM))
        if error == errno.EADDRNOTAVAIL:
            found.append([name, address, port, "the host does not have that address"])
        elif error == errno.EADDRINUSE and port not in own_ports:
            found.append([name, address, port, "another program uses that port"])
    return found


def needs_envoy_package(module: AnsibleModule) -> bool:
    if not module.params["envoy_package"] or not shutil.which("dpkg-query"):
        return False
    form = "--showformat=${db:Status-Status} ${Package}_${Version}_${Architecture}.deb"
    found = module.run_command(["dpkg-query", "--show", form, "rostra-envoy"], expand_user_and_vars=False)[1]
    return found != f"installed {module.params['envoy_package']}"


def imported_services(config_dir: Path) -> list[str]:
    """Return the names of the services that were imported from Consul."""
    text = read(config_dir / "from-consul.json")
    return [service["name"] for service in json.loads(text)["services"]] if text else []


def state(module: AnsibleModule) -> dict[str, Any]:
    wanted = module.params["installation"]
    installation = Installation(module, wanted)
    config_dir = Path(wanted["config_dir"])
    data_dir = Path(wanted["data_dir"])
    pending = HostFiles(module, dry_run=True)
    installation.ensure(pending)
    needs = {
        "needs_file": installation.needs_file(),
        "needs_envoy_package": needs_envoy_package(module),
        "needs_cloud_packages": installation.needs_cloud_packages(),
        "needs_activation": not os.path.lexists(installation.directory / "current"),
    }
    directories = (installation.directory, config_dir, data_dir)
    previous = configured(config_dir)
    previous_listeners = previous.pop("listeners", [])
    return {
        **needs,
        "needs_installation": bool(pending.diffs) or any(needs.values()),
        "anchors": anchors(data_dir),
        **certificate(module, data_dir / "tls/issued.pem", wanted["python"]),
        "configured": previous,
        "unusable_listeners": unusable_listeners(module.params["listeners"], previous_listeners, data_dir),
        "has_raft_log": (data_dir / "server/raft").exists(),
        "data_owner": owner_of(data_dir / "tls/node.key"),
        "lacks_address": bind_error(module.params["address"], 0) == errno.EADDRNOTAVAIL,
        "active_version": link_target(installation.directory / "current") or "",
        "kept_settings": kept_settings(config_dir, data_dir),
        "imported_services": imported_services(config_dir),
        "free_mb": shutil.disk_usage(nearest_existing(data_dir)).free // 2**20,
        "hidden_directories": [str(path) for path in directories if str(path.resolve()).startswith(HIDDEN)],
        "is_noexec": bool(os.statvfs(nearest_existing(installation.version)).f_flag & os.ST_NOEXEC),
        "is_new": not (data_dir / "node-id").exists(),
        "has_foreign_consul_command": installation.has_foreign_consul_command(),
        "active_addons": installation.active_addons(),
        "has_version": installation.has_version(),
        "bundle": installation.bundle(),
        "has_package": os.path.exists("/usr/lib/systemd/system/rostra.service"),
        "has_own_unit": (UNITS / "rostra.service").exists(),
        "has_rules": (UNITS / "rostra-firewall.service").exists(),
        "has_reserved_ports": (UNITS / "rostra-ports.service").exists(),
        "has_opened_ports": (config_dir / "firewalld.ports").exists(),
    }


def main() -> None:
    types = {"installation": "dict", "envoy_package": "str", "address": "str"}
    options = {name: {"type": kind, "required": True} for name, kind in types.items()}
    options["listeners"] = {"type": "list", "elements": "raw", "default": []}
    module = AnsibleModule(argument_spec=options, supports_check_mode=True)
    module.exit_json(changed=False, host={**system(module), **state(module)})


if __name__ == "__main__":
    main()
