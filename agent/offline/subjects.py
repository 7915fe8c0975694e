"""The queries of the HTTP API that can be answered from the stored state, and what a token may see of them.

A *subject* is a query whose result is stored: a service's instances, the list of services, or a tree of keys. It also
answers narrower queries, such as one key of that tree.
"""

from collections.abc import Callable, Sequence
from typing import get_args

from msgspec.structs import replace

from rostra.acl.authorizer import Authorizer
from rostra.acl.policy_authorizer import PolicyAuthorizer
from rostra.agent.cluster.caching.known_locks import KeyQuery
from rostra.agent.offline.record import RecordKey, Rows
from rostra.server.state.discovery.catalog import ServiceNames
from rostra.server.state.discovery.health import ConnectInstances, ServiceInstances
from rostra.server.state.engine.rows import NodeRow, ServiceRow, read_row
from rostra.server.state.key_value.kv import GetKey, KeyNames, ListKeys
from rostra.server.state.mesh.gateway import GatewayInstances
from rostra.wire.transport.frames import unpack

Storable = ServiceInstances | ConnectInstances | GatewayInstances | ServiceNames | GetKey | ListKeys | KeyNames

_BY_KIND: dict[str, Callable[..., Storable]] = {one.kind: one for one in get_args(Storable)}


def subject_of_record(key: RecordKey) -> Storable | None:
    """Return the subject of a record, or None if only a later release knows it."""
    try:
        return _BY_KIND[key.kind](**unpack(key.arguments))
    except KeyError, TypeError:
        return None


def subject_of(query: Storable) -> Storable:
    """Return the narrowest subject that answers `query`. The views select by node metadata themselves."""
    if isinstance(query, ServiceInstances | ConnectInstances):
        return type(query)(query.name.lower())
    if isinstance(query, GatewayInstances):
        return replace(query, service=query.service.lower())
    return ListKeys(query.prefix) if isinstance(query, KeyNames) else query


def path_of(query: KeyQuery) -> str:
    return query.key if isinstance(query, GetKey) else query.prefix


def trees_of(query: Storable, prefixes: Sequence[str]) -> list[ListKeys]:
    """Return the trees among `prefixes` that contain all keys of `query`."""
    return [ListKeys(one) for one in prefixes if isinstance(query, KeyQuery) and path_of(query).startswith(one)]


def may_run(can: Authorizer, query: Storable) -> bool:
    if isinstance(query, GetKey):
        return can.key_read(query.key)
    return not isinstance(query, KeyQuery) or can.key_list(query.prefix)


def sees_all(can: PolicyAuthorizer, query: Storable) -> bool:
    """Return True if ACLs can hide no row of `query`."""
    if isinstance(query, GetKey):
        return can.key_read(query.key)
    if isinstance(query, ListKeys | KeyNames):
        return can.key_read_all(query.prefix)
    if isinstance(query, ServiceInstances):
        return can.service_read(query.name) and can.node_read_all("")
    return can.service_read_all("") and (isinstance(query, ServiceNames) or can.node_read_all(""))


def sees_nothing(can: PolicyAuthorizer, query: Storable) -> bool:
    """Return True if ACLs are certain to hide every row of `query`."""
    if isinstance(query, ServiceInstances):
        return not can.service_read(query.name)
    if isinstance(query, GatewayInstances):
        return not can.service_read(query.service)
    resource = "key" if isinstance(query, KeyQuery) else "service"
    return not can.default_allow and not any(resource in policy.resources for policy in can.policies)


def visible_rows(can: PolicyAuthorizer, query: Storable, rows: Rows) -> Rows:
    """Return a copy of `rows` without those that a server would hide."""
    if sees_all(can, query):
        return dict(rows)
    if isinstance(query, GetKey | ListKeys | KeyNames | ServiceNames):
        may_read = can.service_read if isinstance(query, ServiceNames) else can.key_read
        return {key: row for key, row in rows.items() if may_read(str(key))}
    is_visible: Callable[..., bool] = query.visible
    return {
        key: row
        for key, row in rows.items()
        if is_visible(can, key, (read_row(NodeRow, row[0]), read_row(ServiceRow, row[1]), ()))
    }


def selected_rows(query: Storable, rows: Rows) -> Rows:
    """Return the rows of a subject that belong to `query`."""
    if isinstance(query, GetKey):
        return {query.key: rows[query.key]} if query.key in rows else {}
    if isinstance(query, ListKeys | KeyNames):
        return {key: row for key, row in rows.items() if str(key).startswith(query.prefix)}
    return rows
