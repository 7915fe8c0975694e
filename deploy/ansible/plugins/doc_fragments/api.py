"""Documentation of the options shared by all modules that call an agent."""

from __future__ import annotations


class ModuleDocFragment:
    DOCUMENTATION = r"""
options:
  address:
    description:
      - The agent's address. V(unix:///var/lib/rostra/agent.sock) is the local agent's socket.
      - The variables C(http_proxy), C(https_proxy) and C(no_proxy) apply, except to sockets and loopback addresses.
    type: str
    default: http://127.0.0.1:8500
  token:
    description: An ACL token. It takes precedence over O(token_file).
    type: str
  token_file:
    description: A file on the host that holds the token.
    type: path
  ca_file:
    description: A file on the host with the CA certificates to trust, if O(address) begins with C(https).
    type: path
"""
