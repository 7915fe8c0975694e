#!/usr/bin/python
"""Report a node's health checks, and optionally wait until they pass."""

from __future__ import annotations

DOCUMENTATION = r"""
module: rostra_health_info
short_description: List a node's passing checks, or wait for checks to pass
version_added: 0.2.0
description:
  - Reads the checks of a node and of its services from the catalog.
  - Run it before a change, and pass the result as O(passing) afterwards. It fails if the change broke a check.
author:
  - The authors of Rostra (@rostra)
options:
  node:
    description: The name of the node.
    type: str
    required: true
  passing:
    description: IDs of checks that have to pass.
    type: list
    elements: str
    default: []
  may_be_gone:
    description: Whether a check of O(passing) may have been removed. Otherwise a missing check is a failure.
    type: bool
    default: false
  hold:
    description: Seconds for which the checks must pass without interruption.
    type: int
    default: 0
  timeout:
    description: Seconds after which a failing check fails the task.
    type: int
    default: 60
extends_documentation_fragment:
  - rostra.rostra.api
attributes:
  check_mode:
    support: full
    description: It changes nothing.
"""

EXAMPLES = r"""
- name: Wait until web has been healthy for ten seconds
  rostra.rostra.rostra_health_info:
    node: web-1
    passing: ["service:web"]
    hold: 10
    token_file: /etc/rostra/management-token
"""

RETURN = r"""
passing:
  description: IDs of all checks of the node that pass.
  returned: success
  type: list
  elements: str
"""

from ansible.module_utils.basic import AnsibleModule
from ansible_collections.rostra.rostra.plugins.module_utils.api import ARGUMENTS, asking
from ansible_collections.rostra.rostra.plugins.module_utils.health_gates import await_checks


def main():
    module = AnsibleModule(
        argument_spec={
            **ARGUMENTS,
            "node": {"type": "str", "required": True},
            "passing": {"type": "list", "elements": "str", "default": [], "no_log": False},
            "may_be_gone": {"type": "bool", "default": False},
            "hold": {"type": "int", "default": 0},
            "timeout": {"type": "int", "default": 60},
        },
        supports_check_mode=True,
    )
    name = module.params["node"]
    with asking(module, f"the checks of {name}") as api:
        answer = await_checks(api, [{**module.params, "name": name}])[name]
    if "error" in answer:
        module.fail_json(msg=answer["error"])
    module.exit_json(changed=False, passing=answer["passing"])


if __name__ == "__main__":
    main()
