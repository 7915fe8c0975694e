#!/usr/bin/python
"""Write the configuration entries of the mesh."""

from __future__ import annotations

DOCUMENTATION = r"""
module: rostra_config_entry
short_description: Write the configuration entries of the mesh
version_added: 0.2.0
description:
  - Sets an owner's complete list of entries in one transaction. Their order does not matter.
  - It runs C(rostra config apply), so Rostra has to be installed on the host.
author:
  - The authors of Rostra (@rostra)
options:
  entries:
    description: The entries, each as in a file for C(rostra config write), with its C(Kind) and C(Name).
    type: list
    elements: dict
    required: true
  owner:
    description: Other entries of this owner are deleted. An entry that belongs to another owner is refused.
    type: str
    required: true
extends_documentation_fragment:
  - rostra.rostra.api
attributes:
  check_mode:
    support: full
    description: Reports what would change. Only the real run finds entries that contradict each other.
  diff_mode:
    support: full
    description: Shows the entries before and after, without private keys.
"""

EXAMPLES = r"""
- name: Fail over to another service
  rostra.rostra.rostra_config_entry:
    owner: shop
    entries:
      - {Kind: service-resolver, Name: api, Failover: {"*": {Service: api-spare}}}
    token_file: /etc/rostra/management-token
"""

from ansible.module_utils.basic import AnsibleModule
from ansible_collections.rostra.rostra.plugins.module_utils.api import ARGUMENTS, asking
from ansible_collections.rostra.rostra.plugins.module_utils.entries import run_config


def main():
    module = AnsibleModule(
        argument_spec={
            **ARGUMENTS,
            "entries": {"type": "list", "elements": "dict", "required": True},
            "owner": {"type": "str", "required": True},
        },
        supports_check_mode=True,
    )
    command = "diff" if module.check_mode else "apply"
    with asking(module, "configuration entries") as api:
        diff, warnings = run_config(module, api, command, module.params["owner"], module.params["entries"])
    for warning in warnings:
        module.warn(warning)
    module.exit_json(changed=bool(diff), diff={"prepared": diff})


if __name__ == "__main__":
    main()
