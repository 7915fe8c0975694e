#!/usr/bin/python
"""Create, update and delete ACL policies."""

from __future__ import annotations

DOCUMENTATION = r"""
module: rostra_acl_policy
short_description: Create, update and delete ACL policies
version_added: 0.2.0
description:
  - Creates one or more policies, updates them if the text of their rules differs, or deletes one.
author:
  - The authors of Rostra (@rostra)
options:
  name:
    description: The name of the policy.
    type: str
  rules:
    description: Its rules, as text in HCL or JSON, or as a dictionary. If omitted, it is left unchanged.
    type: raw
  description:
    description: A free-text description. If omitted, it is left unchanged.
    type: str
  policies:
    description: Several policies, as a map from name to rules.
    type: dict
  owner:
    description:
      - Makes O(policies) the complete set for this owner. The owner's other policies are deleted.
      - The owner is recorded in the policy's description.
    type: str
  state:
    description: Whether the policy should exist.
    type: str
    choices: [present, absent]
    default: present
extends_documentation_fragment:
  - rostra.rostra.api
attributes:
  check_mode:
    support: full
    description: Reports what would change. Invalid rules are detected only in a real run.
  diff_mode:
    support: full
    description: Shows the policies before and after.
"""

EXAMPLES = r"""
- name: Create a policy that allows writing the keys of web
  rostra.rostra.rostra_acl_policy:
    name: web-keys
    rules: |
      key_prefix "web/" { policy = "write" }
    token_file: /etc/rostra/management-token

- name: Set this owner's complete list of policies
  rostra.rostra.rostra_acl_policy:
    owner: shop
    policies:
      shop-keys: {key_prefix: {shop/: {policy: write}}}
    token_file: /etc/rostra/management-token
"""

RETURN = r"""
names:
  description: The policies that were created, updated or deleted.
  returned: success
  type: list
  elements: str
"""

from ansible.module_utils.basic import AnsibleModule
from ansible_collections.rostra.rostra.plugins.module_utils.api import ARGUMENTS, PRESENT_OR_ABSENT, asking, settle
from ansible_collections.rostra.rostra.plugins.module_utils.policies import plan_policies


def main():
    module = AnsibleModule(
        argument_spec={
            **ARGUMENTS,
            "name": {"type": "str"},
            "rules": {"type": "raw"},
            "description": {"type": "str"},
            "policies": {"type": "dict"},
            "owner": {"type": "str"},
            "state": PRESENT_OR_ABSENT,
        },
        required_one_of=[("name", "policies")],
        mutually_exclusive=[("name", "policies")],
        required_by={"owner": "policies", "rules": "name", "description": "name"},
        supports_check_mode=True,
    )
    given = module.params
    rules = {given["name"]: given["rules"]} if given["name"] is not None else given["policies"]
    with asking(module, f"policy {given['name']}" if given["name"] else "policies") as api:
        settle(module, *plan_policies(api, rules, given["owner"], given["description"], given["state"] == "present"))


if __name__ == "__main__":
    main()
