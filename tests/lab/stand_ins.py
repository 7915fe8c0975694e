"""Inventory hosts that do not exist, for plays on more hosts than one machine can boot.

Ansible does all of its own work for them, but their `ssh` is a script that gives each module a fixed result. If the
module `rostra_start` has a join token, the script runs this file, which runs a real agent until it has reported
the CAs that it trusts. The servers would remove a node that has enrolled, but has never made that report.
"""

import json
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Any

#: The controller's address in the lab, and the port of the first stand-in's agent.
_ADDRESS = "10.77.0.1"
_FIRST_PORT = 10_000
#: The command `rostra`, which exits as soon as the servers have stored the CAs that its agent trusts.
_AGENT_UNTIL_IN_USE = """
import os, sys
from rostra.agent.cluster.membership.enrolment import Certificate
from rostra.cli.main import main

renew = Certificate.renew

async def renew_and_exit(certificate):
    await renew(certificate)
    os._exit(0)

Certificate.renew = renew_and_exit
sys.exit(main())
"""
_INSPECTED = {
    **dict.fromkeys(("needs_installation", "needs_file", "needs_envoy_package", "needs_activation"), False),
    **dict.fromkeys(("has_firewalld", "has_rules", "has_reserved_ports", "has_opened_ports", "has_package"), False),
    **dict.fromkeys(("is_new", "is_fips", "is_noexec", "has_foreign_consul_command"), False),
    **{
        name: [] for name in ("active_addons", "missing_programs", "hidden_directories", "anchors", "imported_services")
    },
    "has_version": True,
    "bundle": {},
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
    name = arguments["host"]
    ports = {"http": -1, "dns": -1, "serf_lan": _FIRST_PORT + int(name.removeprefix("x"))}
    with tempfile.TemporaryDirectory() as directory:
        config = {"node_name": name, "bind_addr": _ADDRESS, "data_dir": f"{directory}/data", "ports": ports}
        file = Path(directory, "agent.json")
        file.write_text(json.dumps(config | {"join_token": arguments["join_token"]}))
        command = [sys.executable, "-P", "-c", _AGENT_UNTIL_IN_USE, "agent", f"-config-file={file}"]
        agent = subprocess.run(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, check=False)
    print(json.dumps({"changed": True, "failed": agent.returncode != 0, "msg": agent.stdout}))


if __name__ == "__main__":
    main()
