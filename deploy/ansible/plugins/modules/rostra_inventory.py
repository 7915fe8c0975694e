#!/usr/bin/python
"""The documentation of the action plugin `rostra_inventory`."""

from __future__ import annotations

DOCUMENTATION = r"""
module: rostra_inventory
short_description: Convert and check the inventory on the controller
version_added: 0.7.0
description:
  - Internal to the role C(rostra). It contacts no host.
author:
  - The authors of Rostra (@rostra)
options:
  step:
    description: The part of the model to compute. Later steps read the results that the role has registered.
    type: str
    required: true
    choices:
      - read_host
      - check_inventory
      - check_destroy
      - check_run
      - check_host
      - check_losses
      - read_content
      - place_key
      - summarize
  scope:
    description: For V(check_inventory), the problems that stop the run.
    type: str
    choices: [none, block, sites, installation, content]
"""

EXAMPLES = r"""
- name: Read this host's variables
  rostra.rostra.rostra_inventory:
    step: read_host
  register: rostra_model
  no_log: true
"""

RETURN = r""""""
