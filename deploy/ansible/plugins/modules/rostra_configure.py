#!/usr/bin/python
"""Write a host's configuration and units."""

from __future__ import annotations

DOCUMENTATION = r"""
module: rostra_configure
short_description: Write a host's configuration and units
version_added: 0.5.0
description:
  - Internal to the role C(rostra). Each file is validated before it replaces the previous one.
author:
  - The authors of Rostra (@rostra)
options:
  installation:
    description: The model's C(installation).
    type: dict
    required: true
  config:
    description: The role's variable C(rostra_agent_config), as JSON text, so that no log shows its secrets.
    type: str
    required: true
  file:
    description: The file's name in the configuration directory.
    type: str
    default: rostra.json
  units:
    description: The text of each unit, by its name.
    type: dict
    default: {}
  verifies_units:
    description: Whether systemd can verify a unit before it is written.
    type: bool
    default: false
  max_feature_level:
    description: The feature level to hold, or 0.
    type: int
    default: 0
"""

EXAMPLES = r"""
- name: Write the configuration
  rostra.rostra.rostra_configure:
    installation: "{{ rostra_model.installation }}"
    config: "{{ rostra_agent_config | to_json }}"
"""

RETURN = r"""
is_installed:
  description: Whether Rostra is installed. In check mode, a new host is not configured.
  returned: success
  type: bool
config_changed:
  description: Whether the configuration's text has changed.
  returned: success
  type: bool
held_level:
  description: The feature level that the configuration holds, or 0.
  returned: success
  type: int
"""

import json
from pathlib import Path

from ansible.module_utils.basic import AnsibleModule
from ansible_collections.rostra.rostra.plugins.module_utils.agent_config import compose, kept_settings
from ansible_collections.rostra.rostra.plugins.module_utils.changes import changes, redacted
from ansible_collections.rostra.rostra.plugins.module_utils.host_files import Access, HostFiles, read_text

UNITS = Path("/etc/systemd/system")


def run(module: AnsibleModule, *command: str) -> tuple[int, str]:
    """Return the exit status, and all output."""
    status, output, errors = module.run_command(list(command), expand_user_and_vars=False)
    return status, (output + errors).strip()


def config_errors(module: AnsibleModule, text: str) -> str:
    file = Path(module.tmpdir, "rostra.json")
    file.write_text(text)
    status, output = run(module, module.params["installation"]["program"], "validate", "-quiet", str(file))
    return (output.replace(module.tmpdir + "/", "") or f"exit status {status}") if status else ""


def write_config(module: AnsibleModule, files: HostFiles, held_level: int) -> dict[str, object]:
    installation = module.params["installation"]
    config_dir = Path(installation["config_dir"])
    path = config_dir / module.params["file"]
    wanted = json.loads(module.params["config"])
    kept = kept_settings(config_dir, Path(installation["data_dir"]))
    before = read_text(path)
    text = compose(wanted, kept, held_level)
    if text != before and (errors := config_errors(module, text)):
        errors = redacted(errors, wanted["vault_values"])
        module.fail_json(msg=f"the inventory's settings are invalid, so {path} was not changed: {errors}")
    lines = changes(read_text(config_dir / "rostra.json") or "", text, wanted["vault_values"])
    summary = "\n".join(lines) or "no setting has changed"
    files.file(path, text, Access(0o640, "root", installation["group"]), summary=summary)
    return {"config_changed": text != before}


def write_units(module: AnsibleModule, files: HostFiles) -> None:
    units = module.params["units"]
    changed = [name for name, text in units.items() if read_text(UNITS / name) != text]
    if changed and module.params["verifies_units"]:
        for name in changed:
            Path(module.tmpdir, name).write_text(units[name])
        status, output = run(module, "systemd-analyze", "verify", *(f"{module.tmpdir}/{name}" for name in changed))
        if status:
            module.fail_json(msg=f"systemd refuses the units, so they were not changed: {output}")
    for name, text in units.items():
        files.file(UNITS / name, text)


def main() -> None:
    module = AnsibleModule(
        argument_spec={
            "installation": {"type": "dict", "required": True},
            "config": {"type": "str", "required": True, "no_log": True},
            "file": {"type": "str", "default": "rostra.json"},
            "units": {"type": "dict", "default": {}},
            "verifies_units": {"type": "bool", "default": False},
            "max_feature_level": {"type": "int", "default": 0},
        },
        supports_check_mode=True,
    )
    installation = module.params["installation"]
    files = HostFiles(module, dry_run=module.check_mode)
    try:
        files.directory(Path(installation["config_dir"]), Access(0o750, "root", installation["group"]))
        if module.check_mode and not Path(installation["program"]).exists():
            module.warn("the preview of a new host ends here: it would be configured, join the cluster and start")
            module.exit_json(changed=True, diff=files.diffs, is_installed=False)
        held_level = max(module.params["max_feature_level"], 0)
        record = Path(installation["install_dir"], "held")
        if held_level and not record.exists():  # only an upgrade changes it, because only a restart changes the hold
            files.file(record, f"level {held_level}")
        result = write_config(module, files, held_level)
        write_units(module, files)
    except OSError as error:
        module.fail_json(msg=f"the host was not configured: {error}")
    module.exit_json(changed=bool(files.diffs), diff=files.diffs, is_installed=True, held_level=held_level, **result)


if __name__ == "__main__":
    main()
