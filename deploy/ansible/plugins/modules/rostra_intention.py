#!/usr/bin/python
"""Manage intentions, which allow or deny connections between services."""

from __future__ import annotations

DOCUMENTATION = r"""
module: rostra_intention
short_description: Create, update and delete intentions
version_added: 0.2.0
description:
  - Intentions decide which services may connect. A deny also closes open connections.
  - A caller whose result is the same before and after the task never sees another result during it.
  - The task keeps a deny or L7 intention that another writer has made, applies the rest, and then fails with its name.
    That includes a deny with one wildcard that a new allow would outrank.
  - Without O(owner), O(state=absent) deletes the intention whoever wrote it.
author:
  - The authors of Rostra (@rostra)
options:
  source:
    description: The service that connects, or V(*) for all. A list means one intention for each.
    type: raw
  destination:
    description: The service that it connects to, or V(*) for all. A list means one intention for each.
    type: raw
  action:
    description: Whether to allow or deny the connection.
    type: str
    choices: [allow, deny]
    default: allow
  description:
    description: A free-text description.
    type: str
    default: ""
  state:
    description: Whether the intention should exist.
    type: str
    choices: [present, absent]
    default: present
  intentions:
    description: Several intentions.
    type: list
    elements: dict
    suboptions:
      source:
        description: As O(source).
        type: raw
        required: true
      destination:
        description: As O(destination).
        type: raw
        required: true
      action:
        description: As O(action).
        type: str
        choices: [allow, deny]
        default: allow
      description:
        description: As O(description).
        type: str
        default: ""
      state:
        description: As O(state).
        type: str
        choices: [present, absent]
        default: present
  owner:
    description:
      - Makes O(intentions) the complete set for this owner. The owner's other intentions are deleted.
      - The owner is recorded as C(owner) in the intention's C(Meta), and its deny as C(owner-action).
      - A deny or L7 intention that someone else has made of the owner's intention is not deleted.
    type: str
  prune_peers:
    description: Delete all other intentions whose source is at another site, except the denies of other writers.
    type: bool
    default: false
    version_added: 0.3.0
  keep_destinations:
    description:
      - Intentions to these services are not deleted because of O(owner).
      - Name the services whose intentions a C(service-intentions) configuration entry now manages.
    type: list
    elements: str
    default: []
extends_documentation_fragment:
  - rostra.rostra.api
attributes:
  check_mode:
    support: full
    description: Reports what would change.
  diff_mode:
    support: full
    description: Shows the intentions before and after.
"""

EXAMPLES = r"""
- name: Let web connect to api
  rostra.rostra.rostra_intention:
    source: web
    destination: api
    token_file: /etc/rostra/management-token

- name: Set this owner's complete list of intentions
  rostra.rostra.rostra_intention:
    owner: shop
    intentions:
      - {source: web, destination: api}
      - {source: "*", destination: payments, action: deny}
    token_file: /etc/rostra/management-token
"""

RETURN = r"""
names:
  description: The intentions that were created, updated or deleted, as C(source => destination).
  returned: success
  type: list
  elements: str
"""

from ansible.module_utils.basic import AnsibleModule
from ansible_collections.rostra.rostra.plugins.module_utils.api import ARGUMENTS, PRESENT_OR_ABSENT, asking, finish
from ansible_collections.rostra.rostra.plugins.module_utils.intentions import expanded, plan_intentions
from ansible_collections.rostra.rostra.plugins.module_utils.transaction import write_together

PAIR = {"source": {"type": "raw"}, "destination": {"type": "raw"}}
ABOUT = {
    "action": {"type": "str", "choices": ["allow", "deny"], "default": "allow"},
    "description": {"type": "str", "default": ""},
    "state": PRESENT_OR_ABSENT,
}


def main():
    module = AnsibleModule(
        argument_spec={
            **ARGUMENTS,
            **PAIR,
            **ABOUT,
            "intentions": {
                "type": "list",
                "elements": "dict",
                "options": {**{name: {**spec, "required": True} for name, spec in PAIR.items()}, **ABOUT},
            },
            "owner": {"type": "str"},
            "prune_peers": {"type": "bool", "default": False},
            "keep_destinations": {"type": "list", "elements": "str", "default": []},
        },
        required_one_of=[("source", "intentions")],
        mutually_exclusive=[(name, "intentions") for name in (*PAIR, *ABOUT)],
        required_together=[("source", "destination")],
        required_by={"owner": "intentions"},
        supports_check_mode=True,
    )
    given = module.params
    try:
        wanted = expanded([given] if given["intentions"] is None else given["intentions"])
    except ValueError as error:
        module.fail_json(msg=str(error))
    with asking(module, f"intention {next(iter(wanted))}" if len(wanted) == 1 else "intentions") as api:
        ownership = {name: given[name] for name in ("owner", "prune_peers", "keep_destinations")}
        plan = plan_intentions(api.ask("GET", ["connect", "intentions"]), wanted, module.warn, **ownership)
        if not module.check_mode:
            write_together(api, plan, {}, module.warn)
    finish(module, *plan.named(), {"failed": True, "msg": "; ".join(plan.kept)} if plan.kept else None)


if __name__ == "__main__":
    main()
