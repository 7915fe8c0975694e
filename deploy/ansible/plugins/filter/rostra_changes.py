"""The filter that shows a configuration's changes for `--diff`."""

from __future__ import annotations

DOCUMENTATION = r"""
name: rostra_changes
short_description: List changed settings, with secrets hidden
version_added: 0.4.0
description:
  - Compares two nested structures, and returns a line for each value that was removed or added.
  - A value is hidden if it or its path contains C(token), C(encrypt), C(secret), C(passw), C(auth) or C(key), or if it
    is a URL with a password. Names and IDs are hidden only for their path. A list of plain values counts as one value.
author:
  - The authors of Rostra (@rostra)
positional: after
options:
  _input:
    description: The previous structure, or its JSON text. Text that is not JSON counts as empty.
    type: raw
    required: true
  after:
    description: The new structure, or its JSON text.
    type: raw
    required: true
"""

EXAMPLES = r"""
lines: "{{ {'port': 80, 'token': 'a'} | rostra.rostra.rostra_changes({'port': 81, 'token': 'b'}) }}"
"""

RETURN = r"""
_value:
  description: Lines that begin with C(-) for a previous value and C(+) for a new one.
  type: list
  elements: str
"""

from ansible_collections.rostra.rostra.plugins.module_utils.changes import changes


class FilterModule:
    """The filters of this file, as Ansible loads them."""

    def filters(self) -> dict[str, object]:
        return {"rostra_changes": changes}
