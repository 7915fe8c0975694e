"""The listeners of a server: the RPC port, the WAN port, and the Unix sockets for the agent on its host."""

from __future__ import annotations

import contextlib
import os
from pathlib import Path

from rostra.runtime.storage.damaged_files import write_expendable
from rostra.runtime.storage.data_directory import parse_socket_path
from rostra.server.rpc.endpoint import Endpoint
from rostra.server.rpc.listeners import listen, socket_path
from rostra.server.rpc.shared_barrier import RECORD_S
from rostra.server.wiring.host import Host
from rostra.server.wiring.lifetime import Lifetime
from rostra.server.wiring.parts import Parts
from rostra.wire.errors import Conflict
from rostra.wire.reads.barrier_record import SOCKET_NAME


def open_listeners(host: Host, lifetime: Lifetime, parts: Parts, endpoint: Endpoint) -> Path:
    """Start to accept connections. Return the path of the Unix socket for RPC."""
    s = host.settings
    directory = host.directory
    context = host.identity.server_context
    has_server = parts.peers.has_server
    endpoint.listen_tcp(host.listener, context, has_server, s.node_networks, s.wan_networks)
    if s.wan_port:
        with contextlib.suppress(Conflict):  # the port is optional: the RPC port serves the same
            wan_listener = listen(s.bind, s.wan_port)
            endpoint.listen_tcp(wan_listener, context, has_server, s.node_networks, s.wan_networks)
    path = socket_path(directory)
    if parts.shared_barrier.open(path.with_name(SOCKET_NAME)):
        lifetime.tasks.supervise("share the barrier record", parts.shared_barrier.serve)
        if s.heartbeat_s > RECORD_S:  # the Raft log renews the record twice per heartbeat interval
            lifetime.tasks.supervise("renew the barrier record", parts.shared_barrier.renew)
    endpoint.listen_unix(path, parts.shared_barrier.record_id)
    write_expendable(directory / "server" / "socket", os.fsencode(path), parse_socket_path)
    return path


def remove_socket(host: Host, path: Path) -> None:
    with contextlib.suppress(OSError):
        path.unlink()
        if path.parent != host.directory / "server":
            path.parent.rmdir()  # made for it alone, see socket_path
