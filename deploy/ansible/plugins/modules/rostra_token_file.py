#!/usr/bin/python
"""Keep a token's secret in a file on a host."""

from __future__ import annotations

DOCUMENTATION = r"""
module: rostra_token_file
short_description: Keep a token's secret in a file on a host
version_added: 0.5.0
description:
  - Internal to the role C(rostra). The secret is in the file before the cluster knows it.
author:
  - The authors of Rostra (@rostra)
options:
  path:
    description: The file.
    type: path
    required: true
  owner:
    description: The file's owner.
    type: str
    default: root
  group:
    description: The file's group.
    type: str
    default: root
  renew:
    description: Whether to replace an existing secret.
    type: bool
    default: false
  address:
    description: The agent's address.
    type: str
    required: true
  receiver:
    description: The node certificate of the server that creates the token.
    type: str
    required: true
"""

EXAMPLES = r"""
- name: Generate the backup token's secret
  rostra.rostra.rostra_token_file:
    path: /etc/rostra/backup-token
    address: unix:///var/lib/rostra/agent.sock
    receiver: "{{ rostra_answer.certificate }}"
"""

RETURN = r"""
accessor_id:
  description: The token's accessor ID if the cluster knows the secret, or else empty.
  returned: success
  type: str
sealed:
  description: The secret, encrypted for O(receiver), if the cluster does not know it.
  returned: success
  type: str
"""

import uuid
from pathlib import Path

from ansible.module_utils.basic import AnsibleModule
from ansible_collections.rostra.rostra.plugins.module_utils.api import Api, Refused, accessor_of, explained, read_secret
from ansible_collections.rostra.rostra.plugins.module_utils.host_files import Access, HostFiles


def main() -> None:
    module = AnsibleModule(
        argument_spec={
            "path": {"type": "path", "required": True},
            "owner": {"type": "str", "default": "root"},
            "group": {"type": "str", "default": "root"},
            "renew": {"type": "bool", "default": False},
            "address": {"type": "str", "required": True},
            "receiver": {"type": "str", "required": True},
        },
        supports_check_mode=True,
    )
    given = module.params
    path = Path(given["path"])
    files = HostFiles(module, dry_run=module.check_mode)
    accessor_id = None
    try:
        if given["renew"] or not path.exists():
            files.file(path, str(uuid.uuid4()), Access(0o600, given["owner"], given["group"]), summary="a new secret")
        else:
            accessor_id = accessor_of(Api(given["address"]), read_secret(path))
    except (OSError, KeyError, Refused) as error:
        module.fail_json(msg=f"the token in {path}: {explained(error)}")
    sealed = ""
    if not accessor_id and not module.check_mode:
        command = [module.get_bin_path("rostra", required=True), "tls", "seal", str(path)]
        sealed = module.run_command(command, data=given["receiver"] + "\n", check_rc=True)[1].strip()
    module.exit_json(changed=bool(files.diffs), diff=files.diffs, accessor_id=accessor_id or "", sealed=sealed)


if __name__ == "__main__":
    main()
