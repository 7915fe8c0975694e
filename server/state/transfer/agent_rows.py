"""Keeps the catalog rows that agents own through a restore.

The agent is the authority on its node's services and checks. A snapshot's copy would publish old health, instances that
are gone and nodes that have failed, until anti-entropy has repaired it. Only external nodes are restored.
"""

from collections.abc import Iterable, Mapping
from typing import Any

from rostra.server.state import replay_rules
from rostra.server.state.discovery.catalog import SERF_HEALTH, invalidate_instance, invalidate_node, remove_node
from rostra.server.state.engine.pacing import paced
from rostra.server.state.engine.resource import Pair, Table
from rostra.server.state.engine.rows import NodeRow
from rostra.server.state.engine.transaction import Tables, Tx
from rostra.server.state.key_value.session import end_sessions_of_check


def keep_agent_rows(tx: Tx, current: Tables, *, is_foreign: bool) -> None:
    """Give the restored tables of `tx` the `current` rows of each member, and of each node with a serfHealth check.

    If the snapshot `is_foreign`, its other nodes stay, because their agents may be about to join this cluster.
    """
    restored = tx.tables
    names = {name.lower() for name in paced(current.members.rows)} | _with_agent(current)
    if not is_foreign:
        names |= _with_agent(restored)
    kept = []
    for name in paced(sorted(names)):
        if (node := current.nodes.get(current.node_name(name))) is not None:
            kept.append(node)
        elif restored.node_name(name) in restored.nodes.rows:
            remove_node(tx, restored.node_name(name))
    for node in paced(kept):
        _keep_node(tx, current, node)


def _with_agent(tables: Tables) -> set[str]:
    return {name.lower() for name in paced(tables.nodes.rows) if (name, SERF_HEALTH) in tables.checks.rows}


def _keep_node(tx: Tx, current: Tables, node: NodeRow) -> None:
    restored = tx.tables
    name = restored.node_name(node.name)  # the snapshot's sessions have its letter case
    other = restored.nodes.get(restored.node_by_id.get(node.id, ""))
    if other is not None and other.name != name:
        tx.put(restored.nodes, other.name, other._replace(id=""))
    tx.put(restored.nodes, name, node._replace(name=name))
    services = _rows_on(name, current.services, _service_keys(current, node.name))
    checks = _rows_on(name, current.checks, current.checks_on.get(node.name, ()))
    losses = _rows_on(name, current.losses, _service_keys(current, node.name))
    saved_services = _service_keys(restored, name)
    saved_checks = list(restored.checks_on.get(name, ()))
    for key in saved_services:
        invalidate_instance(tx, restored.services.rows[key])
    _replace_rows(tx, restored.losses, saved_services, losses)
    _replace_rows(tx, restored.checks, saved_checks, {})
    _replace_rows(tx, restored.services, saved_services, services)
    _replace_rows(tx, restored.checks, (), checks)
    if (coordinate := current.coordinates.get(name.lower())) is not None:
        tx.put(restored.coordinates, name.lower(), coordinate._replace(node=name))
    invalidate_node(tx, name)
    _follow_sessions(tx, current, node.name, name)
    for _, check_id in saved_checks:
        statuses = [restored.checks.rows[key].status for key in restored.checks_like(name, check_id)]
        if statuses and check_id == SERF_HEALTH and restored.level >= replay_rules.RESTORE_KEEPS_FAILED_SESSIONS:
            continue  # the leader ends the sessions of a failed node, after its failure timeout
        if not statuses or "critical" in statuses:
            end_sessions_of_check(tx, name, check_id, "check-critical" if statuses else "check-gone")


def _service_keys(tables: Tables, node: str) -> list[Pair]:
    return [(node, service_id) for service_id in tables.services_on.get(node, ())]


def _rows_on(name: str, table: Table[Pair, Any], keys: Iterable[Pair]) -> dict[Pair, Any]:
    """Return the rows with these keys, with `name` as the spelling of their node."""
    return {(name, key[1]): table.rows[key]._replace(node=name) for key in paced(keys) if key in table.rows}


def _replace_rows(tx: Tx, table: Table[Pair, Any], removed: Iterable[Pair], rows: Mapping[Pair, Any]) -> None:
    for key in removed:
        if key not in rows:
            tx.delete(table, key)
    for key, row in rows.items():
        tx.put(table, key, row)


def _follow_sessions(tx: Tx, current: Tables, current_name: str, name: str) -> None:
    """Update the node's checks of type `session`, if the restore adds or removes the sessions that they follow."""
    restored = tx.tables
    before = _session_names(current, current_name)
    after = _session_names(restored, name)
    for session_name in sorted(before ^ after):
        status = "passing" if session_name in after else "critical"
        for check_id in restored.session_checks.get((name, session_name), ()):
            restored.set_check_status(tx, (name, check_id), status, "A snapshot restore has replaced the sessions")


def _session_names(tables: Tables, node: str) -> set[str]:
    return {tables.sessions.rows[one].name for one in paced(tables.sessions_on.get(node, ()))}
