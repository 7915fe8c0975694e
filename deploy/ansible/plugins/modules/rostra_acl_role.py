#!/usr/bin/python
"""Create, update and delete ACL roles."""

from __future__ import annotations

DOCUMENTATION = r"""
module: rostra_acl_role
short_description: Create, update and delete ACL roles
version_added: 0.2.0
description:
  - A role is a set of permissions that tokens share. Options that you omit are left unchanged.
author:
  - The authors of Rostra (@rostra)
options:
  name:
    description: The name of the role.
    type: str
    required: true
  description:
    description: A free-text description.
    type: str
  policies:
    description: The names of its policies.
    type: list
    elements: str
  service_identities:
    description: Services that a token with this role may register and run in the mesh.
    type: list
    elements: str
  node_identities:
    description: Nodes that a token with this role may register.
    type: list
    elements: str
  state:
    description: Whether the role should exist.
    type: str
    choices: [present, absent]
    default: present
extends_documentation_fragment:
  - rostra.rostra.api
attributes:
  check_mode:
    support: full
    description: Reports what would change.
  diff_mode:
    support: full
    description: Shows the role before and after.
"""

EXAMPLES = r"""
- name: Create a role for deploying the shop
  rostra.rostra.rostra_acl_role:
    name: shop-deployers
    policies: [shop-keys]
    service_identities: [shop]
    token_file: /etc/rostra/management-token
"""

RETURN = r"""
names:
  description: The role, if it was created, updated or deleted.
  returned: success
  type: list
  elements: str
"""

from ansible.module_utils.basic import AnsibleModule
from ansible_collections.rostra.rostra.plugins.module_utils.api import (
    ARGUMENTS,
    PRESENT_OR_ABSENT,
    asked,
    asking,
    settle,
    shown,
    written_links,
)


def main():
    module = AnsibleModule(
        argument_spec={
            **ARGUMENTS,
            "name": {"type": "str", "required": True},
            "description": {"type": "str"},
            "policies": {"type": "list", "elements": "str"},
            "service_identities": {"type": "list", "elements": "str"},
            "node_identities": {"type": "list", "elements": "str"},
            "state": PRESENT_OR_ABSENT,
        },
        supports_check_mode=True,
    )
    given = module.params
    name = given["name"]
    with asking(module, f"role {name}") as api:
        found = api.ask("GET", ["acl", "role", "name", name]) or {}
        before = {name: shown(found)} if found else {}
        after = {name: asked(before.get(name), given)} if given["state"] == "present" else {}

        def write(_name, wanted):
            path = ["acl", "role", *([found["ID"]] if found else [])]
            if wanted is None:
                api.ask("DELETE", path)
            else:
                body = {"Name": name, "Description": wanted["description"], **written_links(found, wanted)}
                api.ask("PUT", path, {**found, **body})

        settle(module, before, after, write)


if __name__ == "__main__":
    main()
