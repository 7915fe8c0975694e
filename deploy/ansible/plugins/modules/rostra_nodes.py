#!/usr/bin/python
"""Handle the requests of a batch of hosts on one server."""

from __future__ import annotations

DOCUMENTATION = r"""
module: rostra_nodes
short_description: Handle the requests of a batch of hosts on one server
version_added: 0.5.0
description:
  - Internal to the role C(rostra). A task that each host delegated would overload the sshd of the server.
author:
  - The authors of Rostra (@rostra)
options:
  step:
    description: The function that handles the requests.
    type: str
    required: true
    choices:
      - create_join_tokens
      - revoke_join_tokens
      - remove_nodes
      - list_members
      - await_servers
      - await_nodes
      - list_instances
      - permit_agents
      - replace_agent_tokens
      - retire_agent_tokens
      - restore_agent_tokens
      - ensure_host_tokens
      - delete_described_tokens
      - read_certificate
  nodes:
    description: The request of each host, with its node's C(name).
    type: list
    elements: dict
    required: true
  data_dir:
    description: The server's data directory.
    type: path
    required: true
extends_documentation_fragment:
  - rostra.rostra.api
"""

EXAMPLES = r"""
- name: List the passing checks of two nodes
  rostra.rostra.rostra_nodes:
    step: await_nodes
    nodes: [{name: web-1}, {name: web-2}]
    data_dir: /var/lib/rostra
"""

RETURN = r"""
nodes:
  description: The answer for each node's name. A request that has failed has an C(error).
  returned: success
  type: dict
"""

from ansible.module_utils.basic import AnsibleModule
from ansible_collections.rostra.rostra.plugins.module_utils import health_gates, host_tokens, membership
from ansible_collections.rostra.rostra.plugins.module_utils.api import ARGUMENTS, asking
from ansible_collections.rostra.rostra.plugins.module_utils.batch import Batch

STEPS = {
    "create_join_tokens": membership.create_join_tokens,
    "revoke_join_tokens": membership.revoke_join_tokens,
    "remove_nodes": membership.remove_nodes,
    "list_members": membership.list_members,
    "await_servers": health_gates.await_servers,
    "await_nodes": health_gates.await_nodes,
    "list_instances": health_gates.list_instances,
    "permit_agents": host_tokens.permit_agents,
    "replace_agent_tokens": host_tokens.replace_agent_tokens,
    "retire_agent_tokens": host_tokens.retire_agent_tokens,
    "restore_agent_tokens": host_tokens.restore_agent_tokens,
    "ensure_host_tokens": host_tokens.ensure_host_tokens,
    "delete_described_tokens": host_tokens.delete_described_tokens,
    "read_certificate": host_tokens.read_certificate,
}


def main() -> None:
    module = AnsibleModule(
        argument_spec={
            **ARGUMENTS,
            "step": {"type": "str", "required": True, "choices": list(STEPS)},
            "nodes": {"type": "list", "elements": "dict", "required": True},
            "data_dir": {"type": "path", "required": True},
        },
        supports_check_mode=True,
    )
    step = module.params["step"]
    with asking(module, f"cannot {step.replace('_', ' ')}") as api:
        batch = Batch(module, api)
        answers = STEPS[step](batch)
    module.exit_json(changed=bool(batch.changes), diff={"prepared": "\n".join(batch.changes)}, nodes=answers)


if __name__ == "__main__":
    main()
