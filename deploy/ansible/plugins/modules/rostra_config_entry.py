#!/usr/bin/python
"""Write the configuration entries of the mesh."""

from __future__ import annotations

DOCUMENTATION = r"""
module: rostra_config_entry
short_description: Write the configuration entries of the mesh
version_added: 0.2.0
description:
  - Sets an owner's complete list of entries in one transaction. Their order does not matter.
  - The task keeps a deny that another writer has made, applies the rest, and then fails with its name.
  - It runs C(rostra config diff), so Rostra has to be installed on the host.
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
from ansible_collections.rostra.rostra.plugins.module_utils.entries import compare_entries
from ansible_collections.rostra.rostra.plugins.module_utils.intentions import Plan
from ansible_collections.rostra.rostra.plugins.module_utils.transaction import write_together


def main():
    module = AnsibleModule(
        argument_spec={
            **ARGUMENTS,
            "entries": {"type": "list", "elements": "dict", "required": True},
            "owner": {"type": "str", "required": True},
        },
        supports_check_mode=True,
    )
    if not module.params["owner"]:
        module.fail_json(msg="owner is empty: give a name")
    with asking(module, "configuration entries") as api:
        found = compare_entries(module, api, module.params["owner"], module.params["entries"])
        for warning in found.warnings:
            module.warn(warning)
        if not module.check_mode:
            write_together(api, Plan({}, {}), found.changes, module.warn, compared=found.indexes)
    failure = {"failed": True, "msg": "; ".join(found.kept)} if found.kept else {}
    module.exit_json(changed=bool(found.diff), diff={"prepared": found.diff}, **failure)


if __name__ == "__main__":
    main()
