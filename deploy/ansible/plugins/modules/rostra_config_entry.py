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

import json
import os
import tempfile

from ansible.module_utils.basic import AnsibleModule
from ansible_collections.rostra.rostra.plugins.module_utils.api import ARGUMENTS, Refused, asking, cli_environment

DIFFERS = 2  # exit status of `rostra config diff`


def main():
    module = AnsibleModule(
        argument_spec={
            **ARGUMENTS,
            "entries": {"type": "list", "elements": "dict", "required": True},
            "owner": {"type": "str", "required": True},
        },
        supports_check_mode=True,
    )
    entries, owner, ca_file = (module.params[name] for name in ("entries", "owner", "ca_file"))
    words = [module.get_bin_path("rostra", required=True), "config", "diff" if module.check_mode else "apply"]
    words += ["-prune", f"-owner={owner}", *([] if entries else ["-force"])]
    words += [f"-ca-file={ca_file}"] if ca_file else []
    with asking(module, "configuration entries") as api, tempfile.TemporaryDirectory() as directory:
        api.ask("GET", ["config", "mesh"])  # waits for an agent that starts, and for a leader
        for number, entry in enumerate(entries):
            with open(os.path.join(directory, f"entries[{number}].json"), "w", encoding="utf-8") as file:
                json.dump(entry, file)
        status, said, remarks = module.run_command(
            [*words, f"-http-addr={api.address}", directory],
            environ_update=cli_environment(api.token),
            expand_user_and_vars=False,
        )
        if status not in (0, DIFFERS):
            raise Refused(0, remarks.replace(directory + os.sep, ""))
    for remark in remarks.splitlines():
        module.warn(remark.removeprefix("Warning: "))
    changes = [line for line in said.splitlines(keepends=True) if line[0] in "+-@ "]
    module.exit_json(changed=bool(changes), diff={"prepared": "".join(changes)})


if __name__ == "__main__":
    main()
