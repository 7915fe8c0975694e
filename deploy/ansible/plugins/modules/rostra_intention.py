#!/usr/bin/python
"""Manage intentions, which allow or deny connections between services."""

from __future__ import annotations

DOCUMENTATION = r"""
module: rostra_intention
short_description: Create, update and delete intentions
version_added: 0.2.0
description:
  - Intentions decide which services may connect. A deny also closes open connections.
  - A warning names each deny or L7 intention that is replaced, deleted, or overridden by a new allow.
author:
  - The authors of Rostra (@rostra)
options:
  source:
    description: The service that connects, or V(*) for all.
    type: str
  destination:
    description: The service that it connects to, or V(*) for all.
    type: str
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
        type: str
        required: true
      destination:
        description: As O(destination).
        type: str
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
    description: Delete all other intentions whose source is at another site. They have no owner.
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
from ansible_collections.rostra.rostra.plugins.module_utils.api import ARGUMENTS, PRESENT_OR_ABSENT, asking, settle

#: The key in `Meta` that tells the owner's deny from another writer's. The write of an entry keeps all of `Meta`.
OWN_ACTION = "owner-action"
PAIR = {"source": {"type": "str"}, "destination": {"type": "str"}}
ABOUT = {
    "action": {"type": "str", "choices": ["allow", "deny"], "default": "allow"},
    "description": {"type": "str", "default": ""},
    "state": PRESENT_OR_ABSENT,
}


def source_of(intention):
    """Return an intention's source, as peer:SITE/SERVICE if it is at another site."""
    site = intention.get("SourcePeer")
    name = intention["SourceName"]
    return f"peer:{site}/{name}" if site else name


def ended_denies(found, before, after):
    """Name each deny or L7 intention that the change from `before` to `after` ends, for one caller or all."""
    denies = {
        name: f"the L7 rules of {name}" if one.get("Permissions") else f"the deny {name}"
        for name, one in found.items()
        if one.get("Action") != "allow" and "rostra-local-deny" not in (one.get("Meta") or {})
    }
    for name in before:
        if name in denies and name not in after:
            yield f"this removes {denies[name]}"
    for name in (name for name, one in after.items() if one["Action"] == "allow"):
        source, destination = name.split(" => ", 1)
        if name in denies:
            yield f"this replaces {denies[name]}"
        elif name not in found:
            for wider in dict.fromkeys((f"* => {destination}", f"{source} => *", "* => *")):
                if wider in denies and wider not in before:  # the caller knows of the denies that it manages
                    yield f"the new allow {name} overrides {denies[wider]}"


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
    owner = module.params["owner"]
    mark = {"owner": owner} if owner else {}
    kept = {name.lower() for name in module.params["keep_destinations"]}
    wanted = {}
    for one in module.params["intentions"] or ([module.params] if module.params["source"] else []):
        name = f"{one['source']} => {one['destination']}"
        if name in wanted:
            module.fail_json(msg=f"intentions lists {name} twice: remove one")
        wanted[name] = one
    with asking(module, " ".join(["intention", *wanted][:2]) if len(wanted) == 1 else "intentions") as api:
        found = {
            f"{source_of(one)} => {one['DestinationName']}": one for one in api.ask("GET", ["connect", "intentions"])
        }
        before = {}
        after = {}
        for name, one in found.items():
            meta = one.get("Meta") or {}
            is_owned = module.params["prune_peers"] if one.get("SourcePeer") else owner and meta.get("owner") == owner
            is_pruned = is_owned and name not in wanted and one["DestinationName"].lower() not in kept
            if (
                is_pruned
                and not one.get("SourcePeer")
                and one.get("Action") not in ("allow", meta.get(OWN_ACTION, "allow"))
            ):
                module.warn(f"{name} is kept, because {owner} did not write its deny: use `rostra intention delete`")
            elif is_pruned or name in wanted:
                before[name] = {"Action": one.get("Action", ""), "Description": one["Description"], "Meta": meta}
        for name, one in wanted.items():
            if one["state"] == "present":
                meta = {**before.get(name, {}).get("Meta", {}), **({} if name.startswith("peer:") else mark)}
                meta.pop(OWN_ACTION, None)
                if owner and "owner" in meta and one["action"] == "deny":
                    meta[OWN_ACTION] = "deny"
                after[name] = {"Action": one["action"], "Description": one["description"], "Meta": meta}
        for warning in ended_denies(found, before, after):
            module.warn(warning)

        def write(name, asked):
            one = wanted.get(name) or {
                "source": source_of(found[name]),
                "destination": found[name]["DestinationName"],
            }
            pair = {side: one[side] for side in PAIR}
            api.ask("PUT" if asked else "DELETE", ["connect", "intentions", "exact"], asked, query=pair)

        settle(module, before, after, write)


if __name__ == "__main__":
    main()
