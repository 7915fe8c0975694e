"""Access rules from the configuration: blocked paths, networks that may write, and headers for every response.

These are Consul's `http_config.block_endpoints`, `allow_write_http_from` and `response_headers`.
`agent/http/server/app.py` checks them before a handler runs. `connect.enabled = false` blocks the paths of the mesh CA.
"""

import ipaddress
from collections.abc import Mapping, Sequence

from rostra.agent.http.errors import HttpError
from rostra.wire.errors import MESH_DISABLED
from rostra.wire.values.address import unmapped

READS = frozenset({"GET", "HEAD", "OPTIONS"})
_OF_MESH_CA = ("/v1/connect/ca/", "/v1/agent/connect/ca/", "/v1/discovery-chain/")


class AccessRules:
    """The configured HTTP access rules.

    An empty `writes_from` allows writes from any address. Clients on a Unix socket may always write.
    """

    def __init__(
        self,
        block: Sequence[str] = (),
        writes_from: Sequence[str] = (),
        headers: Mapping[str, str] | None = None,
        mesh_enabled: bool = True,
    ) -> None:
        self._mesh_enabled = mesh_enabled
        self._block = tuple(block)
        self._networks = tuple(ipaddress.ip_network(n, strict=False) for n in writes_from)
        self.headers = dict(headers or {})
        #: True if no rule can refuse a KV request.
        self.is_open = not (self._block or self._networks)

    def check(self, method: str, path: str, remote: str) -> None:
        """Raises HttpError if a setting refuses the request."""
        if self._block and path.startswith(self._block):
            raise HttpError(403, "Endpoint is blocked by agent configuration (http_config.block_endpoints)")
        if not self._mesh_enabled and path.startswith(_OF_MESH_CA):
            raise HttpError(500, MESH_DISABLED)
        if self._networks and method not in READS and remote:
            address = ipaddress.ip_address(unmapped(remote))
            if not any(address in network for network in self._networks):
                raise HttpError(403, f"Writes from {remote} are not allowed (http_config.allow_write_http_from)")
