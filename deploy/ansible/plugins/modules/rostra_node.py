#!/usr/bin/python
"""Remove a node from the cluster permanently."""

from __future__ import annotations

DOCUMENTATION = r"""
module: rostra_node
short_description: Permanently remove a node from the cluster
version_added: 0.2.0
description:
  - A server first leaves the Raft configuration. That is refused if the others would have no quorum.
  - Then the node and its services leave the catalog.
  - Its node key is revoked. Its agent token and generated tokens are deleted, even if other nodes use them.
  - Run it against an agent on another host. The removed host's files are not touched.
author:
  - The authors of Rostra (@rostra)
options:
  name:
    description: The name of the node.
    type: str
    required: true
  state:
    description: Only V(absent) is supported, because nodes join by themselves with a join token.
    type: str
    choices: [absent]
    required: true
  force:
    description:
      - Remove the node even if it is alive.
      - Otherwise the task waits a few seconds for failure detection, and fails if the node is still alive.
    type: bool
    default: false
extends_documentation_fragment:
  - rostra.rostra.api
attributes:
  check_mode:
    support: full
    description: Reports whether the node exists.
"""

EXAMPLES = r"""
- name: Remove web-7, whose disk is lost
  rostra.rostra.rostra_node:
    name: web-7
    state: absent
    token_file: /etc/rostra/management-token
"""

RETURN = r"""
was_server:
  description: Whether the node was a server.
  returned: success
  type: bool
tokens:
  description: The node's tokens, each with C(AccessorID), C(Description) and C(Outcome) (deleted, blocked or valid).
  returned: success
  type: list
  elements: dict
"""

import time

from ansible.module_utils.basic import AnsibleModule
from ansible_collections.rostra.rostra.plugins.module_utils import membership
from ansible_collections.rostra.rostra.plugins.module_utils.api import ARGUMENTS, asking


def main():
    module = AnsibleModule(
        argument_spec={
            **ARGUMENTS,
            "name": {"type": "str", "required": True},
            "state": {"type": "str", "choices": ["absent"], "required": True},
            "force": {"type": "bool", "default": False},
        },
        supports_check_mode=True,
    )
    name = module.params["name"]
    force = module.params["force"]
    until = time.monotonic() + membership.PATIENCE_S
    awaited = [] if force or module.check_mode else [name]
    with asking(module, f"{name} was not removed") as api:
        was_server = name in membership.servers(api)
        found = membership.members_after_failure_detection(api, awaited, until).get(name)
        if awaited and found and found["Status"] == membership.ALIVE:
            module.fail_json(msg=membership.still_alive(found))
        is_known = bool(found) or was_server
        if module.check_mode:
            module.exit_json(changed=is_known, was_server=was_server, tokens=[])
        report = membership.take_out(api, name, until) if is_known else membership.revoke_removed(api, name, force)
        deleted = set() if report is None else membership.delete_host_tokens(api, [name])
    tokens = [{**token, "Outcome": "deleted"} if token["AccessorID"] in deleted else token for token in report or ()]
    module.exit_json(changed=report is not None, was_server=was_server, tokens=tokens)


if __name__ == "__main__":
    main()
