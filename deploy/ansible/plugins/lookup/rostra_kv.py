"""Look up keys in the KV store."""

from __future__ import annotations

DOCUMENTATION = r"""
name: rostra_kv
short_description: Read keys
version_added: 0.2.0
description:
  - Returns the value of each key as text.
author:
  - The authors of Rostra (@rostra)
options:
  _terms:
    description: The keys.
    type: list
    elements: str
    required: true
  recurse:
    description: Return a dictionary of all keys that begin with each term, with their values.
    type: bool
    default: false
  default:
    description: The value to return for a missing key. Without it, a missing key is an error.
    type: raw
extends_documentation_fragment:
  - rostra.rostra.controller
seealso:
  - module: rostra.rostra.rostra_kv
"""

EXAMPLES = r"""
- name: Show a value
  ansible.builtin.debug:
    msg: "{{ lookup('rostra.rostra.rostra_kv', 'web/colour', address='http://10.0.0.11:8500') }}"

- name: Show all keys of web
  ansible.builtin.debug:
    msg: "{{ lookup('rostra.rostra.rostra_kv', 'web/', recurse=true) }}"
"""

RETURN = r"""
_raw:
  description: A value for each term, or a dictionary with O(recurse).
  type: list
  elements: raw
"""

import base64

from ansible.errors import AnsibleLookupError
from ansible.plugins.lookup import LookupBase
from ansible.utils.display import Display
from ansible_collections.rostra.rostra.plugins.module_utils.api import asking_with
from ansible_collections.rostra.rostra.plugins.module_utils.shapes import key_name


class LookupModule(LookupBase):
    def run(self, terms, variables=None, **kwargs):
        self.set_options(var_options=variables, direct=kwargs)
        recurse = self.get_option("recurse")
        default = self.get_option("default")
        found = []
        for term in terms:
            try:
                key = key_name(term)
            except ValueError as error:
                raise AnsibleLookupError(str(error)) from None
            with asking_with(self.get_option, f"key {key}", AnsibleLookupError, warn=Display().warning) as api:
                rows = api.ask("GET", ["kv", *key.split("/")], query={"recurse": ""} if recurse else None) or []
            values = {row["Key"]: base64.b64decode(row["Value"] or "").decode(errors="replace") for row in rows}
            if recurse:
                found.append(values)
            elif key in values or default is not None:
                found.append(values.get(key, default))
            else:
                raise AnsibleLookupError(f"key {key} does not exist: write it, or set a default")
        return found
