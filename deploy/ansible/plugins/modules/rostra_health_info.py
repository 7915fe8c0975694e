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

import time

from ansible.module_utils.basic import AnsibleModule
from ansible_collections.rostra.rostra.plugins.module_utils.api import ARGUMENTS, asking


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
    given = module.params
    began = since = time.monotonic()
    with asking(module, f"the checks of {given['node']}") as api:
        while True:
            checks = {one["CheckID"]: one for one in api.ask("GET", ["health", "node", given["node"]]) or ()}
            passing = sorted(name for name, one in checks.items() if one["Status"] == "passing")
            awaited = [name for name in given["passing"] if name in checks or not given["may_be_gone"]]
            failing = [name for name in awaited if name not in passing]
            now = time.monotonic()
            if not failing and now - since >= given["hold"]:
                module.exit_json(changed=False, passing=passing)
            if failing and now - began >= given["timeout"]:
                why = [f"{name} ({checks.get(name, {}).get('Output', 'not found')[:200]})" for name in failing]
                module.fail_json(msg=f"these checks of {given['node']} do not pass: {', '.join(why)}")
            if failing:
                since = now
            time.sleep(0.25)


if __name__ == "__main__":
    main()
