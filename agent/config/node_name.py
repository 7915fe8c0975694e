"""The name of a node that has no `node_name`: the host name, unless the node is bound to an earlier name.

A server's name is part of the Raft configuration. A client's name is in its certificate, and the client can enroll
under another name only with the cluster secret. Unreadable files are ignored here: the startup checks report them.
"""

import os
import socket
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

from rostra.agent.config.problems import LoadState
from rostra.wire.errors import RostraError


def default_node_name(found: LoadState) -> str:
    """Return the node's name, and add a warning if that is not the host name."""
    values = found.values
    host_name = socket.gethostname()
    directory = Path(values["data_dir"])
    name = host_name
    if values["data_dir"] and not values["dev"] and os.path.exists(directory / "tls"):
        with suppress(OSError, RostraError):
            name = _bound_name(directory, values) or host_name
    if name != host_name:
        found.warnings.append(f'this node keeps its name "{name}" from {directory}; the host name is "{host_name}"')
    return name


def _bound_name(directory: Path, values: Mapping[str, Any]) -> str:
    from rostra.runtime.tls.identity import admits_by_secret, read_certified_name, read_node_id
    from rostra.runtime.tls.secret import is_loopback, local_secret_path

    if values["server"]:
        from rostra.server.members.bootstrap_file import FILE_NAME, load

        stored = load(directory / "server" / FILE_NAME)
        if cluster := stored.committed or stored.prepared:
            node_id = read_node_id(directory)
            return next((member.name for member in cluster.members if member.node_id == node_id), "")
    is_local = is_loopback(values["bind_addr"]) and not values["join_token"].reveal()
    has_secret = values["encrypt"].reveal() or (is_local and local_secret_path().exists())
    return "" if has_secret and admits_by_secret(directory) else read_certified_name(directory)
