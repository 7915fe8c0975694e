#!/usr/bin/python
"""Write the cluster-wide objects of an inventory."""

from __future__ import annotations

DOCUMENTATION = r"""
module: rostra_content
short_description: Write the cluster-wide objects of an inventory
version_added: 0.7.0
description:
  - Internal to the role C(rostra). It compares all objects before it writes one.
  - Intentions, configuration entries and exports change in one transaction.
author:
  - The authors of Rostra (@rostra)
options:
  content:
    description:
      - The variables without their prefix, as JSON text, so that no log shows their secrets.
      - The objects of a variable that it lacks stay as they are.
      - C(undefined) has an error message for each variable that must delete nothing.
    type: str
    required: true
extends_documentation_fragment:
  - rostra.rostra.api
"""

EXAMPLES = r"""
- name: Write the keys
  rostra.rostra.rostra_content:
    content: "{{ {'owner': 'shop', 'kv': {'colour': 'blue'}} | to_json }}"
"""

RETURN = r"""
intentions:
  description: The intentions that were created, updated or deleted.
  returned: success
  type: list
deleted:
  description: The number of deleted objects for each variable.
  returned: success
  type: dict
kept:
  description: A message for each deny of another writer that contradicts the inventory, and stays.
  returned: success
  type: list
undefined:
  description: The message of each undefined variable that has objects.
  returned: failure because of such a variable
  type: list
"""

import json
from typing import Any

from ansible.module_utils.basic import AnsibleModule
from ansible_collections.rostra.rostra.plugins.module_utils.api import (
    ARGUMENTS,
    Api,
    Refused,
    asking,
    differing,
)
from ansible_collections.rostra.rostra.plugins.module_utils.changes import changes, redacted, redacted_diff
from ansible_collections.rostra.rostra.plugins.module_utils.entries import (
    EntryChanges,
    EntryKey,
    compare_entries,
    key_of,
)
from ansible_collections.rostra.rostra.plugins.module_utils.intentions import (
    Pair,
    Plan,
    expanded,
    plan_intentions,
    source_name,
)
from ansible_collections.rostra.rostra.plugins.module_utils.keys import plan_keys
from ansible_collections.rostra.rostra.plugins.module_utils.policies import plan_policies
from ansible_collections.rostra.rostra.plugins.module_utils.shapes import as_list, field
from ansible_collections.rostra.rostra.plugins.module_utils.transaction import INTENTIONS, write_together


class Undefined(Exception):
    """Undefined variables have objects. The arguments are their messages."""


class Change:
    """The difference between the inventory and the cluster. Raises Refused or Undefined."""

    def __init__(self, module: AnsibleModule, api: Api, content: dict[str, Any]) -> None:
        self._module = module
        self._api = api
        self._content = content
        self._owner = content["owner"]
        self._vault_values = content.get("vault_values")
        self.diffs: list[dict[str, Any]] = []
        self.deleted: dict[str, int] = {}
        self.kept: list[str] = []
        self._compared: dict[EntryKey, int] = {}
        self._policies = self._compare_singly("policies", plan_policies)
        self._entries = self._compare_entries("config_entries", self._owner)
        self._entries.update(self._compare_entries("exports", f"{self._owner}.peers"))
        self.intentions = self._compare_intentions()
        self._keys = self._compare_singly("kv", plan_keys)
        if errors := [error for name, error in content.get("undefined", {}).items() if self.deleted[name]]:
            raise Undefined(*errors)

    def write(self) -> None:
        for write, name, wanted in self._policies:
            write(name, wanted)
        is_secondary = self._content.get("is_secondary", False)
        write_together(
            self._api, self.intentions, self._entries, self._warn, is_secondary=is_secondary, compared=self._compared
        )
        for write, name, wanted in self._keys:
            write(name, wanted)

    def _warn(self, text: str) -> None:
        self._module.warn(redacted(text, self._vault_values))

    def _compare_singly(self, variable: str, plan: Any) -> list[tuple[Any, str, Any]]:
        if variable not in self._content:
            return []
        before, after, write = plan(self._api, self._content[variable], self._owner)
        self._show(before, after, is_masked=variable == "kv")
        self.deleted[variable] = len(before.keys() - after.keys() - {self._owner})
        return [(write, name, after.get(name)) for name in differing(before, after)]

    def _compare_entries(self, variable: str, owner: str) -> EntryChanges:
        if variable not in self._content:
            return {}
        found = compare_entries(self._module, self._api, owner, self._content[variable])
        for warning in found.warnings:
            self._warn(warning)
        if found.diff:
            self.diffs.append({"prepared": redacted_diff(found.diff, self._vault_values)})
        self.kept += found.kept
        self._compared = self._compared if variable == "exports" else found.indexes
        is_emptied = not self._content[variable]  # an entry then stays only for the denies of other writers
        self.deleted[variable] = sum(is_emptied or entry is None for entry in found.changes.values())
        return found.changes

    def _compare_intentions(self) -> Plan:
        content = self._content
        if "intentions" not in content and "peer_intentions" not in content:
            return Plan({}, {})
        plan = plan_intentions(
            self._api.ask("GET", ["connect", "intentions"]),
            expanded(content.get("intentions", []) + content.get("peer_intentions", [])),
            self._warn,
            owner=self._owner,
            prune_own="intentions" in content,
            prune_peers="peer_intentions" in content,
            # An intention that has moved into an entry still has the owner's mark.
            keep_destinations=content.get("destinations_of_entries", ()),
            is_of_entry=self._is_of_entry,
        )
        self.kept += plan.kept
        self._show(*plan.named(), is_masked=False)
        gone = plan.before.keys() - plan.after.keys()
        self.deleted["peer_intentions"] = sum(pair.is_of_peer for pair in gone)
        self.deleted["intentions"] = len(gone) - self.deleted["peer_intentions"]
        return plan

    def _is_of_entry(self, deny: Pair) -> bool:
        """Return whether a deny is in one of the inventory's entries, or ends with the change of such an entry."""
        key = (INTENTIONS, deny.destination.lower())
        listed = next((entry for entry in self._content.get("config_entries", ()) if key_of(entry) == key), None)
        return _has_deny(listed, deny) or (key in self._entries and not _has_deny(self._entries[key], deny))

    def _show(self, before: dict[str, Any], after: dict[str, Any], *, is_masked: bool) -> None:
        names = differing(before, after)
        old, new = ({name: state[name] for name in names if name in state} for state in (before, after))
        if names and (is_masked or self._vault_values is not None):
            lines = "".join(f"{line}\n" for line in changes(old, new, self._vault_values))
            self.diffs.append({"prepared": redacted(lines, self._vault_values)})
        elif names:
            self.diffs.append({"before": old, "after": new})


def _has_deny(entry: dict[str, Any] | None, pair: Pair) -> bool:
    sources = as_list(field(entry or {}, "Sources"))
    return any(source_name(one) == pair.source and field(one, "Action") != "allow" for one in sources)


def main() -> None:
    options = {**ARGUMENTS, "content": {"type": "str", "required": True, "no_log": True}}
    module = AnsibleModule(argument_spec=options, supports_check_mode=True)
    content = json.loads(module.params["content"])
    vault_values = content.get("vault_values")
    with asking(module, "the cluster-wide configuration") as api:
        try:
            change = Change(module, api, content)
            if not module.check_mode:
                change.write()
        except Undefined as error:
            module.fail_json(msg="; ".join(error.args), undefined=list(error.args))
        except Refused as error:
            raise Refused(error.status, redacted(str(error), vault_values)) from None
    module.exit_json(
        changed=bool(change.diffs),
        diff=change.diffs,
        intentions=[redacted(str(pair), vault_values) for pair in change.intentions.changed()],
        kept=[redacted(message, vault_values) for message in dict.fromkeys(change.kept)],
        deleted={f"rostra_{variable}": count for variable, count in change.deleted.items() if count},
    )


if __name__ == "__main__":
    main()
