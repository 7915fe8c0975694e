#!/usr/bin/python
"""Register services with a host's agent."""

from __future__ import annotations

DOCUMENTATION = r"""
module: rostra_service
short_description: Register a service with the agent of a host
version_added: 0.2.0
description:
  - Registers a service with its checks, and its sidecar in the mesh, or deregisters it.
  - The agent compares the definitions itself, so checks that contain secrets are never shown.
  - For a host's permanent services, prefer the role's variable C(rostra_services).
author:
  - The authors of Rostra (@rostra)
options:
  name:
    description: The name of the service.
    type: str
  id:
    description: The ID of this instance. Without it, the name is the ID.
    type: str
  service_address:
    description: The service's address, if it differs from the node's.
    type: str
    default: ""
  port:
    description: The port that it listens on.
    type: int
    default: 0
  tags:
    description: Its tags.
    type: list
    elements: str
    default: []
  meta:
    description: The service's metadata, with strings as values.
    type: dict
    default: {}
  checks:
    description: All its checks, as in Consul's service definitions. Others that it has are removed.
    type: list
    elements: dict
    default: []
  connect:
    description:
      - Its mesh settings, as in Consul's service definitions.
      - A sidecar stays until its service is deregistered.
    type: dict
  definition:
    description: Any other field of a service definition.
    type: dict
    default: {}
  state:
    description: Whether it is registered.
    type: str
    choices: [present, absent]
    default: present
extends_documentation_fragment:
  - rostra.rostra.api
attributes:
  check_mode:
    support: full
    description: The agent validates the definition and reports what would change.
  diff_mode:
    support: full
    description: Shows the service before and after. For checks, it shows only which ones change.
"""

EXAMPLES = r"""
- name: Register a service with a check, in the mesh
  rostra.rostra.rostra_service:
    name: api
    port: 9090
    connect: {sidecar_service: {}}
    checks:
      - {http: "http://127.0.0.1:9090/", interval: 5s}
"""

RETURN = r"""
names:
  description: What was changed, such as C(port of service api).
  returned: success
  type: list
  elements: str
"""

from ansible.module_utils.basic import AnsibleModule
from ansible_collections.rostra.rostra.plugins.module_utils.api import ARGUMENTS, PRESENT_OR_ABSENT, asking

#: Module option -> field in the agent's response.
SHOWN = {"name": "Service", "service_address": "Address", "port": "Port", "tags": "Tags", "meta": "Meta"}


def main():
    module = AnsibleModule(
        argument_spec={
            **ARGUMENTS,
            "name": {"type": "str"},
            "id": {"type": "str"},
            "service_address": {"type": "str", "default": ""},
            "port": {"type": "int", "default": 0},
            "tags": {"type": "list", "elements": "str", "default": []},
            "meta": {"type": "dict", "default": {}},
            "checks": {"type": "list", "elements": "dict", "default": []},
            "connect": {"type": "dict"},
            "definition": {"type": "dict", "default": {}},
            "state": PRESENT_OR_ABSENT,
        },
        required_one_of=[("name", "id")],
        required_if=[("state", "present", ["name"])],
        supports_check_mode=True,
    )
    given = module.params
    service_id = given["id"] or given["name"]
    said = {name: given[name] for name in (*SHOWN, "id", "checks", "connect") if given[name] is not None}
    with asking(module, f"service {service_id}") as api:
        found = api.ask("GET", ["agent", "service", service_id])
        before = {name: found[field] for name, field in SHOWN.items()} if found else {}
        if given["state"] == "absent":
            if found and not module.check_mode:
                api.ask("PUT", ["agent", "service", "deregister", service_id])
            names = [f"service {service_id}"] if found else []
            after = {}
        else:
            fields = {option.removeprefix("service_"): value for option, value in said.items()}
            definition = {**given["definition"], **fields}
            query = {"replace-existing-checks": "true"}
            register = ["agent", "service", "register"]
            names = api.ask("PUT", [*register, "preview"], definition, query)["Changes"]
            if names and not module.check_mode:
                api.ask("PUT", register, definition, query)
            after = {**{option: given[option] for option in SHOWN}, "changes": names}
    module.exit_json(changed=bool(names), names=names, diff={"before": before, "after": after if names else before})


if __name__ == "__main__":
    main()
