#!/usr/bin/python
"""Make or delete a peering with another cluster."""

from __future__ import annotations

DOCUMENTATION = r"""
module: rostra_peering
short_description: Make or delete a peering with another cluster
version_added: 0.3.0
description:
  - One cluster generates a token, and the other establishes the peering with it. Only the second one dials.
  - An existing peering is left unchanged, unless the peer has deleted it. It is then made again.
author:
  - The authors of Rostra (@rostra)
options:
  name:
    description: The name of the peer at this cluster.
    type: str
    required: true
  generate:
    description: Generate a token for the peer. Set C(no_log) on the task, because the token is returned.
    type: bool
    default: false
  replace_unused:
    description: With O(generate), replace a token that the peer has not used yet.
    type: bool
    default: false
  addresses:
    description: With O(generate), the addresses at which the peer reaches this cluster, as HOST:PORT.
    type: list
    elements: str
    default: []
  peering_token:
    description: The token that the peer has generated. It is needed only until the peering exists.
    type: str
  state:
    description: Whether the peering exists.
    type: str
    choices: [present, absent]
    default: present
extends_documentation_fragment:
  - rostra.rostra.api
attributes:
  check_mode:
    support: full
    description: Reports whether anything would change, and returns no token.
  diff_mode:
    support: none
    description: Shows no difference.
"""

EXAMPLES = r"""
- name: Establish the peering with the shop's cluster
  rostra.rostra.rostra_peering:
    name: shop
    peering_token: "{{ lookup('ansible.builtin.file', 'shop.token') }}"
    token_file: /etc/rostra/management-token
"""

RETURN = r"""
peering_token:
  description: The token for the peer.
  type: str
  returned: when a token was generated
"""

from ansible.module_utils.basic import AnsibleModule
from ansible_collections.rostra.rostra.plugins.module_utils.api import ARGUMENTS, PRESENT_OR_ABSENT, asking


def main():
    module = AnsibleModule(
        argument_spec={
            **ARGUMENTS,
            "name": {"type": "str", "required": True},
            "generate": {"type": "bool", "default": False},
            "replace_unused": {"type": "bool", "default": False},
            "addresses": {"type": "list", "elements": "str", "default": []},
            "peering_token": {"type": "str", "no_log": True},
            "state": PRESENT_OR_ABSENT,
        },
        supports_check_mode=True,
    )
    given = module.params
    result = {}
    name = given["name"]
    is_present = given["state"] == "present"
    if given["generate"] and given["peering_token"]:
        module.fail_json(msg=f"peering {name}: either generate a token or give the peer's, but not both")
    with asking(module, f"peering {name}") as api:
        state = (api.ask("GET", ["peering", name]) or {}).get("State")
        is_unused = state == "PENDING" and (given["replace_unused"] or not given["generate"])
        is_changed = (state in (None, "TERMINATED") or is_unused) if is_present else state is not None
        if is_changed and is_present and not (given["generate"] or given["peering_token"]):
            module.fail_json(msg=f"peering {name} needs a token: generate one, or give the one that the peer generated")
        if not is_changed or module.check_mode:
            module.exit_json(changed=is_changed)
        if state is not None:
            api.ask("DELETE", ["peering", name])
        if is_present and given["generate"]:
            body = {"PeerName": name, "ServerExternalAddresses": given["addresses"]}
            result["peering_token"] = api.ask("POST", ["peering", "token"], body)["PeeringToken"]
        elif is_present:
            api.ask(
                "POST", ["peering", "establish"], {"PeerName": name, "PeeringToken": given["peering_token"].strip()}
            )
    module.exit_json(changed=True, **result)


if __name__ == "__main__":
    main()
