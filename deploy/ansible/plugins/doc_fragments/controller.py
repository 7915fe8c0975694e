"""Documentation of the options shared by all plugins that call an agent from the controller."""

from __future__ import annotations


class ModuleDocFragment:
    DOCUMENTATION = r"""
options:
  address:
    description: The agent's address, as seen from the controller.
    type: str
    default: http://127.0.0.1:8500
    env:
      # Ansible takes the last one that is set.
      - name: CONSUL_HTTP_ADDR
      - name: ROSTRA_HTTP_ADDR
  token:
    description:
      - An ACL token. It takes precedence over O(token_file).
      - Without either option, the token comes from the first of these environment variables that is set,
        E(ROSTRA_HTTP_TOKEN_FILE), E(ROSTRA_HTTP_TOKEN), E(CONSUL_HTTP_TOKEN_FILE) and E(CONSUL_HTTP_TOKEN).
    type: str
  token_file:
    description: A file on the controller that holds the token.
    type: path
  ca_file:
    description: A file on the controller with the CA certificates to trust, if O(address) begins with C(https).
    type: path
    env:
      - name: CONSUL_CACERT
"""
