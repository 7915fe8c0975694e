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
from ansible_collections.rostra.rostra.plugins.module_utils.api import ARGUMENTS, Refused, asking

ALIVE = 1
#: How long to wait while a dead node still appears alive, or another membership change is in progress.
PATIENCE_S = 30


def member(api, name):
    """Return the node's entry in the member list, or None."""
    return next((one for one in api.ask("GET", ["agent", "members"]) or () if one["Name"] == name), None)


def server(api, name):
    """Return the node's entry in the Raft configuration, or None."""
    found = api.ask("GET", ["operator", "raft", "configuration"])["Servers"] or ()
    return next((one for one in found if one["Node"] == name), None)


def take_out(api, name, until):
    """Remove the node, and return the result of `revoke`. This is idempotent. Raises Refused."""
    while listed := server(api, name):
        try:
            api.ask("DELETE", ["operator", "raft", "peer"], query={"id": listed["ID"]})
        except Refused as e:
            if "another change" not in str(e) or time.monotonic() > until:
                raise
            time.sleep(0.5)
    return revoke(api, name, "revoke")


def revoke_removed(api, name, force):
    """Revoke a node that is no member any more. Return the result of `revoke`, or None. Raises Refused.

    Without `force`, a name whose key is unknown keeps its tokens, because they may be meant for a new host.
    """
    for action in ("revoke",) if force else ("revoke-previous", "revoke"):  # older versions have only the last
        try:
            return revoke(api, name, action)
        except Refused as e:
            if "no member is called" in str(e):
                return None
            if action == "revoke":
                raise
    return None


def revoke(api, name, action):
    """Revoke the node, and delete the plays' tokens for it, which a secondary only blocks. List its tokens."""
    report = api.ask("PUT", ["operator", "node", name, action], query={"report": "true"})
    deleted = set()
    for token in api.ask("GET", ["acl", "tokens"]) or ():
        if token["Description"].startswith("rostra-") and token["Description"].endswith(f" on {name}"):
            api.ask("DELETE", ["acl", "token", token["AccessorID"]])
            deleted.add(token["AccessorID"])
    tokens = report["Tokens"] if isinstance(report, dict) else []
    return [{**token, "Outcome": "deleted"} if token["AccessorID"] in deleted else token for token in tokens]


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
    until = time.monotonic() + PATIENCE_S
    with asking(module, f"{name} was not removed") as api:
        found = member(api, name)
        listed = server(api, name)
        while found and found["Status"] == ALIVE and not force and not module.check_mode:
            if time.monotonic() > until:
                module.fail_json(
                    msg=f"{name} ({found['Addr']}) is alive: stop its agent, or give the new node another name"
                )
            time.sleep(0.5)
            found = member(api, name)
        changed = bool(found or listed)
        tokens = None
        if changed and not module.check_mode:
            tokens = take_out(api, name, until)
        elif not module.check_mode:
            tokens = revoke_removed(api, name, force)
            changed = tokens is not None
    module.exit_json(changed=changed, was_server=bool(listed), tokens=tokens or [])


if __name__ == "__main__":
    main()
