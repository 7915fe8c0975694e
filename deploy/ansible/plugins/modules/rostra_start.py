#!/usr/bin/python
"""Start a host's units, or apply their configuration."""

from __future__ import annotations

DOCUMENTATION = r"""
module: rostra_start
short_description: Start a host's units, or apply their configuration
version_added: 0.5.0
description:
  - Internal to the role C(rostra). A warning names the settings that await a restart.
author:
  - The authors of Rostra (@rostra)
options:
  installation:
    description: The model's C(installation).
    type: dict
    required: true
  host:
    description: The host's name in the inventory, for messages.
    type: str
    required: true
  units:
    description: The units to enable and start, in this order.
    type: list
    elements: str
    required: true
  join_token:
    description: The token with which the node joins the cluster.
    type: str
  keeps_key:
    description: Whether a node that joins keeps its node key.
    type: bool
    default: false
"""

EXAMPLES = r"""
- name: Start the agent
  rostra.rostra.rostra_start:
    installation: "{{ rostra_model.installation }}"
    host: web-1
    units: [rostra.service]
"""

RETURN = r""""""

import json
import re
import shutil
from pathlib import Path

from ansible.module_utils.basic import AnsibleModule
from ansible_collections.rostra.rostra.plugins.module_utils.host_files import Access, HostFiles

RUNNING = ("active", "activating", "reloading")


def run(module: AnsibleModule, *command: str) -> tuple[int, str, str]:
    return module.run_command(list(command), expand_user_and_vars=False)


def systemctl(module: AnsibleModule, *arguments: str) -> str:
    status, output, errors = run(module, "systemctl", *arguments)
    if status:
        log = run(module, "journalctl", "--no-pager", "--quiet", "--output=cat", "--lines=3", "--identifier=rostra")[1]
        module.fail_json(msg=f"systemctl {' '.join(arguments)} failed: {errors.strip()} Last log lines: {log.strip()}")
    return output


def prepare_join(module: AnsibleModule, files: HostFiles, first_start: Path) -> None:
    installation = module.params["installation"]
    if files.should("join the cluster"):
        systemctl(module, "stop", *module.params["units"])  # one that waits for its restart would count as started
        key_directory = Path(installation["data_dir"], "tls")
        if not module.params["keeps_key"] and key_directory.exists():
            shutil.rmtree(key_directory)
    text = json.dumps({"join_token": module.params["join_token"]})
    files.file(first_start, text, Access(0o640, "root", installation["group"]), summary="+ join_token = (hidden)")


def start(module: AnsibleModule, files: HostFiles) -> bool:
    """Enable and start the units. Return whether one was already running."""
    units = module.params["units"]
    properties = "--property=ActiveState,NeedDaemonReload,UnitFileState"
    blocks = systemctl(module, "show", properties, *units, "rostra-proxies.service").split("\n\n")
    states = [dict(line.split("=", 1) for line in block.splitlines()) for block in blocks]
    if any(state["NeedDaemonReload"] == "yes" for state in states) and not module.check_mode:
        systemctl(module, "daemon-reload")
    for unit, state in zip(units, states):
        if state["UnitFileState"] != "enabled" and files.should(f"enable {unit}"):
            systemctl(module, "enable", unit)
        if state["ActiveState"] not in RUNNING and files.should(f"start {unit}"):
            systemctl(module, "start", unit)
    return any(state["ActiveState"] in RUNNING for state in states[: len(units)])


def reload(module: AnsibleModule) -> None:
    """Reload on every run, because an earlier one may have been interrupted after it wrote the configuration."""
    installation = module.params["installation"]
    program = installation["program"]
    status, _output, errors = run(module, program, "reload", f"-http-addr=unix://{installation['data_dir']}/agent.sock")
    if status:  # a file is invalid, which a signal would not report, or the agent does not respond
        status, _output, problems = run(module, program, "validate", "-quiet", installation["config_dir"])
        if status:
            module.fail_json(msg=f"the agent keeps its previous configuration: {problems.strip()}")
        systemctl(module, "reload-or-restart", "rostra.service")  # it may be between two failed starts
    if pending := re.findall(r"[^ ]+(?= [(]needs a restart)|and [0-9]+ more", errors):
        module.warn(
            f"{module.params['host']} needs a restart to apply {', '.join(pending)}. Run the play rostra.rostra.restart"
        )


def main() -> None:
    module = AnsibleModule(
        argument_spec={
            "installation": {"type": "dict", "required": True},
            "host": {"type": "str", "required": True},
            "units": {"type": "list", "elements": "str", "required": True},
            "join_token": {"type": "str", "no_log": True},
            "keeps_key": {"type": "bool", "default": False, "no_log": False},
        },
        supports_check_mode=True,
    )
    files = HostFiles(module, dry_run=module.check_mode)
    first_start = Path(module.params["installation"]["config_dir"], "first-start.json")
    try:
        if module.params["join_token"]:
            prepare_join(module, files, first_start)
        if start(module, files) and not module.check_mode:
            reload(module)
        files.remove(first_start)
    except OSError as error:
        module.fail_json(msg=f"the agent was not started: {error}")
    module.exit_json(changed=bool(files.diffs), diff=files.diffs)


if __name__ == "__main__":
    main()
