"""Decides which writes and which nodes' health belong to Consul during a live migration."""

from typing import Any

from rostra.server.state.access.acl import SetToken
from rostra.server.state.discovery.catalog import SERF_HEALTH, Deregister, Register
from rostra.server.state.engine.lookups import Lookups
from rostra.server.state.history.undo import UndoWrite
from rostra.server.state.store import StoreLookups
from rostra.server.state.tables import Tables
from rostra.server.state.transfer.migration import FINAL, current_migration, phase_of
from rostra.wire.errors import Conflict

_OF_THE_HOME = ("kv.", "txn.", "session.", "acl.", "config.", "intention.", "query.", UndoWrite.kind)
#: These would give the state a second source.
_REPLACE_THE_STATE = ("link.admit", "link-token.set", "state.stage", "state.replace", "state.raise-index")


def check_home(tables: Tables, command: Any, *, is_of_client: bool, is_of_copier: bool) -> None:
    """Raise Conflict unless the migration's phase allows the command."""
    row = current_migration(tables)
    is_consul_home = phase_of(tables).is_consul_home
    if command.kind in _REPLACE_THE_STATE:
        raise Conflict("a live migration from Consul is in progress: finalize it or undo it first")
    if is_of_copier:
        if not is_consul_home and not _is_of_copied_node(tables, command):
            raise Conflict("Consul is no longer the home")
        return
    if is_of_client and isinstance(command, Deregister) and row.phase != FINAL:
        name = command.node.lower()
        if name in row.agents and name not in tables.attached_hosts.rows:
            raise Conflict(f"the services of {name} are copied from Consul until `rostra migrate attach` has run there")
    is_login = isinstance(command, SetToken) and bool(command.token.get("method"))
    if not (is_of_client or is_login or isinstance(command, UndoWrite)) or not (is_consul_home or row.is_frozen):
        return
    if isinstance(command, Register | Deregister):
        if command.node.lower() in tables.attached_hosts.rows or command.node in tables.members.rows:
            return
    elif not command.kind.startswith(_OF_THE_HOME):
        return
    raise Conflict(
        "this cluster follows Consul, which is the home of this data: send the write to Consul's port."
        " See `rostra migrate status`"
    )


def hides_failure(store: StoreLookups, node: str) -> bool:
    """Return whether a host that is not attached keeps Consul's health although its Rostra agent has failed.

    Once the migration is final, the host may be retired. After the cut-over, its sessions in Rostra must first end.
    """
    phase = phase_of(store.tables)
    if phase.phase == FINAL:
        return False
    check = store.tables.node_name(node), SERF_HEALTH.lower()
    return phase.is_consul_home or not store.try_read(lambda tables: tables.sessions_by_check.get(check))


def _is_of_copied_node(tables: Lookups, command: Any) -> bool:
    """Return whether the command is about a host that is not attached, whose services Consul has in every phase."""
    if not isinstance(command, Register | Deregister) or command.node.lower() in tables.attached_hosts.rows:
        return False
    return (
        command.node.lower() in current_migration(tables).agents or (command.node, "serfHealth") in tables.checks.rows
    )
