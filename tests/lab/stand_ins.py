"""Inventory hosts that do not exist, for plays on more hosts than one machine can boot.

Ansible does all of its own work for them, but their `ssh` is a script that gives each module a fixed result. If the
module `rostra_start` has a join token, the script runs this file, which enrols the node with the agent's own code.
"""

from __future__ import annotations

import asyncio
import json
import sys
import tempfile
from pathlib import Path
from typing import Any

from rostra.agent.cluster.membership.token_join import join
from rostra.runtime.tls.join_token import parse_join_token

_INSPECTED = {
    **dict.fromkeys(("needs_installation", "needs_file", "needs_envoy_package", "needs_activation"), False),
    **dict.fromkeys(("has_firewalld", "has_rules", "has_reserved_ports", "has_opened_ports", "has_package"), False),
    **dict.fromkeys(("is_new", "is_noexec", "has_foreign_consul_command"), False),
    **{name: [] for name in ("pythons", "missing_programs", "hidden_directories", "anchors", "imported_services")},
    "kernel": [6, 1],
    "glibc": [2, 36],
    "systemd": 252,
    "free_mb": 10_000,
    "ephemeral_ports": [32768, 60999],
    "destroys_sockets": True,
}
_SSH = """#!/bin/sh
module=$(grep -Eo 'modules[.]rostra_[a-z_]+|"(join_token|host)": "[^"]+"')
case $module in
*rostra_host_info*) echo '{inspected}' ;;
*'"join_token"'*) echo "$module" | PYTHONPATH={repo} {python} -P -m tests.lab.stand_ins ;;
*) echo '{{"changed": false, "is_installed": true, "rc": 0}}' ;;
esac
"""


def stand_ins(directory: Path, count: int, *, are_enrolled: bool) -> dict[str, Any]:
    """Return an inventory group of `count` hosts."""
    inspected = {"host": _INSPECTED | {"certificate": "valid" if are_enrolled else "missing"}}
    ssh = directory / "stand-in-ssh"
    ssh.write_text(_SSH.format(inspected=json.dumps(inspected), repo=Path(__file__).parents[2], python=sys.executable))
    ssh.chmod(0o755)
    hosts = {f"x{number}": {"ansible_host": f"10.78.{number // 250}.{number % 250 + 1}"} for number in range(count)}
    return {"hosts": hosts, "vars": {"ansible_ssh_executable": str(ssh), "ansible_user": "root"}}


def main() -> None:
    arguments = json.loads("{" + ",".join(line for line in sys.stdin if line.startswith('"')) + "}")
    with tempfile.TemporaryDirectory() as data_dir:
        asyncio.run(join(parse_join_token(arguments["join_token"]), Path(data_dir), arguments["host"]))
    print(json.dumps({"changed": True}))


if __name__ == "__main__":
    main()
