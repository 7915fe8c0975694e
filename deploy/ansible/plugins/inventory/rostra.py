"""An inventory of the nodes in the catalog."""

from __future__ import annotations

DOCUMENTATION = r"""
name: rostra
short_description: An inventory of the nodes in the catalog
version_added: 0.2.0
description:
  - Each node is a host. It is in the groups C(service_NAME) for each service on it, C(datacenter_NAME), and
    C(meta_KEY_VALUE) for each of its C(node_meta).
  - Its catalog data is in the variable C(rostra_node), with C(name), C(id), C(address), C(datacenter),
    C(meta), and C(services), a list of instances with C(id), C(name), C(address), C(port), C(tags) and C(meta).
  - The file's name ends with C(rostra.yml) or C(rostra.yaml).
author:
  - The authors of Rostra (@rostra)
options:
  plugin:
    description: Marks the file as a configuration of this plugin.
    type: str
    required: true
    choices: [rostra.rostra.rostra]
extends_documentation_fragment:
  - rostra.rostra.controller
  - ansible.builtin.constructed
"""

EXAMPLES = r"""
# production.rostra.yml
plugin: rostra.rostra.rostra
address: https://10.0.0.11:8501
ca_file: ca.pem
token_file: inventory-token
compose:
  ansible_user: "'admin'"
groups:
  web_in_zone_a: "'service_web' in group_names and rostra_node.meta.zone == 'a'"
"""

import re

from ansible.errors import AnsibleParserError
from ansible.plugins.inventory import BaseInventoryPlugin, Constructable
from ansible.utils.unsafe_proxy import wrap_var
from ansible_collections.rostra.rostra.plugins.module_utils.api import asking_with


class InventoryModule(BaseInventoryPlugin, Constructable):
    NAME = "rostra.rostra.rostra"

    def verify_file(self, path):
        return super().verify_file(path) and path.endswith(("rostra.yml", "rostra.yaml"))

    def parse(self, inventory, loader, path, cache=True):
        super().parse(inventory, loader, path, cache)
        self._read_config_data(path)
        with asking_with(self.get_option, f"inventory {path}", AnsibleParserError, warn=self.display.warning) as api:
            nodes = {node["Node"]: {**node, "services": []} for node in api.ask("GET", ["catalog", "nodes"]) or ()}
            for name in api.ask("GET", ["catalog", "services"]) or ():
                for instance in api.ask("GET", ["catalog", "service", name]) or ():
                    if instance["Node"] in nodes:  # it may have joined since
                        nodes[instance["Node"]]["services"].append(
                            {
                                field: instance[f"Service{field.capitalize() if field != 'id' else 'ID'}"]
                                for field in ("id", "name", "address", "port", "tags", "meta")
                            }
                        )
        for name, node in nodes.items():
            if all(re.fullmatch(r"[\w:][\w.:-]*", text) for text in (name, node["Address"])):
                self._add(name, node)
            else:  # a node chooses both values, and they become arguments of ssh
                self.display.warning(f"node {name!r} is skipped: its name or address is not valid for a host")

    def _add(self, name, node):
        meta = node["Meta"] or {}
        about = {"name": name, "id": node["ID"], "address": node["Address"], "datacenter": node["Datacenter"]}
        about.update(meta=meta, services=node["services"])
        self.inventory.add_host(name)
        self.inventory.set_variable(name, "ansible_host", node["Address"])
        self.inventory.set_variable(name, "rostra_node", wrap_var(about))
        groups = {f"service_{service['name']}" for service in node["services"]}
        groups |= {f"datacenter_{node['Datacenter']}", *(f"meta_{key}_{value}" for key, value in meta.items() if value)}
        for group in sorted(groups):
            self.inventory.add_child(self.inventory.add_group(self._sanitize_group_name(group)), name)
        strict = self.get_option("strict")
        variables = self.inventory.get_host(name).get_vars()
        self._set_composite_vars(self.get_option("compose"), variables, name, strict=strict)
        self._add_host_to_composed_groups(self.get_option("groups"), variables, name, strict=strict)
        self._add_host_to_keyed_groups(self.get_option("keyed_groups"), variables, name, strict=strict)
