#!/usr/bin/python
"""Install a version of Rostra on a host."""

from __future__ import annotations

DOCUMENTATION = r"""
module: rostra_install
short_description: Install a version of Rostra on a host
version_added: 0.5.0
description:
  - Internal to the role C(rostra). It ensures the account, the directories, the version and its links.
author:
  - The authors of Rostra (@rostra)
options:
  installation:
    description: The model's C(installation).
    type: dict
    required: true
  archive:
    description: The name of the archive that the role has copied, if the host needs one.
    type: str
    default: ""
"""

EXAMPLES = r"""
- name: Install Rostra
  rostra.rostra.rostra_install:
    installation: "{{ rostra_model.installation }}"
    archive: rostra-0.8.0-1-x86_64.tar.gz
"""

RETURN = r""""""

from ansible.module_utils.basic import AnsibleModule
from ansible_collections.rostra.rostra.plugins.module_utils.host_files import HostFiles
from ansible_collections.rostra.rostra.plugins.module_utils.installation import Installation


def main() -> None:
    options = {"installation": {"type": "dict", "required": True}, "archive": {"type": "str", "default": ""}}
    module = AnsibleModule(argument_spec=options, supports_check_mode=True)
    files = HostFiles(module, dry_run=module.check_mode)
    try:
        Installation(module, module.params["installation"]).ensure(files, module.params["archive"])
    except OSError as error:
        module.fail_json(msg=f"Rostra was not installed: {error}")
    module.exit_json(changed=bool(files.diffs), diff=files.diffs)


if __name__ == "__main__":
    main()
