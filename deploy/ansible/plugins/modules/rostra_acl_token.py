#!/usr/bin/python
"""Create, update and delete ACL tokens."""

from __future__ import annotations

DOCUMENTATION = r"""
module: rostra_acl_token
short_description: Create, update and delete ACL tokens
version_added: 0.2.0
description:
  - A token is found by its accessor ID, by its description, or by the node whose agent has it.
  - All matching tokens are updated.
  - Options that you omit are left unchanged.
  - Its secret stays on the host, in O(secret_file), unless O(show_secret) asks for it.
author:
  - The authors of Rostra (@rostra)
options:
  accessor_id:
    description: The token's accessor ID, which is not secret. Set it to be able to change O(description).
    type: str
  description:
    description: A free-text description.
    type: str
  node:
    description: The node whose agent was given the token when it joined the cluster.
    type: str
  policies:
    description: The names of its policies.
    type: list
    elements: str
  roles:
    description: The names of its roles.
    type: list
    elements: str
  service_identities:
    description: Services that it may register and run in the mesh.
    type: list
    elements: str
  node_identities:
    description: Nodes that it may register.
    type: list
    elements: str
  expiration_ttl:
    description: The lifetime of a new token, such as V(8h).
    type: str
  secret_file:
    description:
      - A file on the host for the secret. Only its owner can read it.
      - If the file exists, a new token uses the secret in it.
    type: path
  secret:
    description: The secret of a new token, a UUID.
    type: str
  show_secret:
    description: Return the secret of a new token. Set C(no_log) on the task if you do.
    type: bool
    default: false
  state:
    description: Whether the token should exist.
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
    description: Shows the token before and after, without its secret.
"""

EXAMPLES = r"""
- name: Create a token for deploying the shop
  rostra.rostra.rostra_acl_token:
    description: deploys the shop
    roles: [shop-deployers]
    secret_file: /etc/shop/rostra-token
    token_file: /etc/rostra/management-token

- name: Let the agent of web-1 register web, and nothing else
  rostra.rostra.rostra_acl_token:
    node: web-1
    service_identities: [web]
    token_file: /etc/rostra/management-token
"""

RETURN = r"""
names:
  description: The accessor IDs of the updated or deleted tokens. A new token is listed by the name it was given.
  returned: success
  type: list
  elements: str
accessor_ids:
  description: The accessor IDs of the matching tokens that exist now.
  returned: success
  type: list
  elements: str
secret:
  description: The secret of a new token.
  returned: if O(show_secret) is set
  type: str
"""

import os

from ansible.module_utils.basic import AnsibleModule
from ansible_collections.rostra.rostra.plugins.module_utils.api import (
    ARGUMENTS,
    PRESENT_OR_ABSENT,
    accessor_of,
    asked,
    asking,
    new_secret,
    read_secret,
    settle,
    shown,
    written_links,
)


def main():
    module = AnsibleModule(
        argument_spec={
            **ARGUMENTS,
            "accessor_id": {"type": "str"},
            "description": {"type": "str"},
            "node": {"type": "str"},
            "policies": {"type": "list", "elements": "str"},
            "roles": {"type": "list", "elements": "str"},
            "service_identities": {"type": "list", "elements": "str"},
            "node_identities": {"type": "list", "elements": "str"},
            "expiration_ttl": {"type": "str"},
            "secret_file": {"type": "path", "no_log": False},
            "secret": {"type": "str", "no_log": True},
            "show_secret": {"type": "bool", "default": False, "no_log": False},
            "state": PRESENT_OR_ABSENT,
        },
        required_one_of=[("accessor_id", "description", "node")],
        mutually_exclusive=[("accessor_id", "node"), ("description", "node"), ("node", "secret_file", "secret")],
        supports_check_mode=True,
    )
    given = module.params
    accessor = given["accessor_id"]
    description = given["description"]
    node = given["node"]
    path = given["secret_file"]
    is_present = given["state"] == "present"
    if not (accessor or description or node):  # it would select every token without a description
        module.fail_json(msg="accessor_id, description and node are empty: name the token")
    new = accessor or description or f"of the agent of {node}"

    def is_meant(token):
        if node:
            return token["Description"].startswith(f"agent of {node},")
        return token["AccessorID"] == accessor.lower() if accessor else token["Description"] == description

    with asking(module, f"token {new}") as api:
        found = {one["AccessorID"]: one for one in api.ask("GET", ["acl", "tokens"]) if is_meant(one)}
        if node and is_present and not found:
            module.fail_json(msg=f"the agent of {node} has no token: has it joined this cluster with a join token?")
        secret = read_secret(path) if path and os.path.exists(path) else given["secret"]
        if (path or secret) and is_present and found and not (secret and accessor_of(api, secret) in found):
            where = path or "secret"
            module.fail_json(
                msg=f"token {new}: {where} does not hold its secret, which cannot be read back: delete the token first"
            )
        before = {name: shown(one) for name, one in found.items()}
        after = {name: asked(before.get(name), given) for name in found or [new]} if is_present else {}
        result = {"accessor_ids": list(found) if is_present else []}

        def write(name, wanted):
            if wanted is None:
                api.ask("DELETE", ["acl", "token", name])
                return
            body = {"Description": wanted["description"], **written_links(found.get(name, {}), wanted)}
            if name in found:
                api.ask("PUT", ["acl", "token", name], {**api.ask("GET", ["acl", "token", name]), **body})
                return
            if accessor:
                body["AccessorID"] = accessor
            if given["expiration_ttl"]:
                body["ExpirationTTL"] = given["expiration_ttl"]
            if path or secret:
                body["SecretID"] = secret or new_secret(path)
            made = api.ask("PUT", ["acl", "token"], body)
            result["accessor_ids"] = [made["AccessorID"]]
            if given["show_secret"]:
                result["secret"] = made["SecretID"]

        settle(module, before, after, write, result)


if __name__ == "__main__":
    main()
