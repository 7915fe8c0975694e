"""Which Unix sockets a proxy that is registered over HTTP may use.

A proxy connects to `LocalServiceSocketPath` and creates `LocalBindSocketPath` with its own permissions, and Envoy
replaces whatever is at that path. Without a limit, `service:write` on one service would be enough to reach Docker's
socket or the agent's own through the mesh, or to delete a file. Configuration files are the operator's, and may name
any path.
"""

from __future__ import annotations

import os
from collections.abc import Collection, Iterable

from rostra.agent.definitions.proxy_limits import sockets_of
from rostra.agent.mesh.division import NOMAD_PREFIX, service_of
from rostra.server.state.rows import ServiceRow
from rostra.wire.errors import BadRequest


def refuse_sockets(proxy: ServiceRow, directories: Collection[str], others: Iterable[ServiceRow] = ()) -> None:
    """Raise BadRequest unless each socket is directly in one of `directories`, and no other service's proxy uses it.

    Subdirectories do not qualify, because one could be a symbolic link. The agent never runs Nomad's proxies, and their
    paths are inside the task.
    """
    sockets = dict(sockets_of(proxy))
    if not sockets or proxy.id.startswith(NOMAD_PREFIX):
        return
    allowed = {os.path.normpath(one) for one in directories}
    foreign = (row for row in others if row.id != proxy.id and service_of(row) != service_of(proxy))
    taken = {path for row in foreign if not row.id.startswith(NOMAD_PREFIX) for _, path in sockets_of(row)}
    for field, path in sockets.items():
        if (directory := os.path.dirname(path)) not in allowed:
            raise BadRequest(
                f"{field} {path!r} is not allowed over HTTP: add {directory!r} to proxy.socket_dirs in the agent's "
                "configuration, or define the service in a configuration file"
            )
        if path in taken:
            raise BadRequest(f"{field} {path!r} is used by the proxy of another service: choose another path")
