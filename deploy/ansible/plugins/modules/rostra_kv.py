#!/usr/bin/python
"""Write and delete keys in the KV store."""

from __future__ import annotations

DOCUMENTATION = r"""
module: rostra_kv
short_description: Write and delete keys
version_added: 0.2.0
description:
  - Writes one or more keys if their values differ, or deletes one.
  - A diff shows values. If they are secret, set C(no_log) on the task.
author:
  - The authors of Rostra (@rostra)
options:
  key:
    description: The key. A leading slash is dropped.
    type: str
  value:
    description: Its value. A string is written as it is, and anything else as JSON.
    type: raw
  values:
    description: Several keys, as a map from key to value.
    type: dict
  owner:
    description:
      - Makes O(values) the complete set for this owner. Keys that it wrote earlier and no longer lists are deleted.
      - A key with this name stores the list. Each key is also marked in its flags, and only marked keys are deleted.
    type: str
  masked_diff:
    description: Whether a diff hides the values that look like secrets, as P(rostra.rostra.rostra_changes#filter) does.
    type: bool
    default: false
    version_added: 0.4.0
  state:
    description: Whether the key should exist.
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
    description: Shows the values before and after.
seealso:
  - plugin: rostra.rostra.rostra_kv
    plugin_type: lookup
"""

EXAMPLES = r"""
- name: Write a key
  rostra.rostra.rostra_kv:
    key: web/colour
    value: blue
    token_file: /etc/rostra/management-token

- name: Delete it
  rostra.rostra.rostra_kv:
    key: web/colour
    state: absent

- name: Set this owner's complete list of keys
  rostra.rostra.rostra_kv:
    owner: shop
    values:
      shop/currency: EUR
      shop/limits: {orders: 10, days: 3}
"""

RETURN = r"""
names:
  description: The keys that were written or deleted.
  returned: success
  type: list
  elements: str
"""

from ansible.module_utils.basic import AnsibleModule
from ansible_collections.rostra.rostra.plugins.module_utils.api import ARGUMENTS, PRESENT_OR_ABSENT, asking, settle
from ansible_collections.rostra.rostra.plugins.module_utils.changes import changes
from ansible_collections.rostra.rostra.plugins.module_utils.keys import plan_keys
from ansible_collections.rostra.rostra.plugins.module_utils.shapes import key_name


def main():
    module = AnsibleModule(
        argument_spec={
            **ARGUMENTS,
            "key": {"type": "str", "no_log": False},
            "value": {"type": "raw"},
            "values": {"type": "dict"},
            "owner": {"type": "str"},
            "masked_diff": {"type": "bool", "default": False},
            "state": PRESENT_OR_ABSENT,
        },
        required_one_of=[("key", "values")],
        mutually_exclusive=[("key", "values"), ("value", "values")],
        required_by={"owner": "values", "value": "key"},
        supports_check_mode=True,
    )
    given = module.params
    is_present = given["state"] == "present"
    wanted = {given["key"]: given["value"]} if given["key"] is not None else given["values"]
    try:
        wanted = {key_name(key): value for key, value in wanted.items()}
    except ValueError as error:
        module.fail_json(msg=str(error))
    if "" in wanted or (is_present and None in wanted.values()):
        module.fail_json(
            msg="each key needs a name" if "" in wanted else "a key needs a value: give one, or state=absent"
        )
    with asking(module, f"key {given['key']}" if given["key"] else "keys") as api:
        before, after, write = plan_keys(api, wanted, given["owner"], is_present)
        masked = {"diff": {"prepared": "".join(f"{line}\n" for line in changes(before, after))}}
        settle(module, before, after, write, masked if given["masked_diff"] else None)


if __name__ == "__main__":
    main()
