"""The routes of the HTTP API. A new module of `agent/api/` must be listed here."""

from __future__ import annotations

from rostra.agent.api import (
    acl,
    auth_method,
    catalog,
    config_entry,
    coordinate,
    event,
    gateway_summary,
    health,
    kv,
    link,
    link_diagnosis,
    peering,
    prepared_query,
    refusals,
    session,
    snapshot,
    topology,
    txn,
    ui,
    ui_summary,
)
from rostra.agent.api.agent import dns, info, members, metrics, monitor, reload, services
from rostra.agent.api.connect import ca, connections, envoy, flows, intention_check, intentions, leaf
from rostra.agent.api.operator import (
    audit,
    cluster_ca,
    health_guard,
    join_token,
    keyring,
    node_keys,
    overrides,
    primary,
    raft,
    recovery_key,
    usage,
)
from rostra.agent.http.routing import Route

_MODULES = (
    acl,
    audit,
    auth_method,
    ca,
    catalog,
    cluster_ca,
    config_entry,
    connections,
    coordinate,
    dns,
    envoy,
    event,
    flows,
    gateway_summary,
    health,
    health_guard,
    info,
    intention_check,
    intentions,
    join_token,
    keyring,
    kv,
    leaf,
    link,
    link_diagnosis,
    members,
    metrics,
    monitor,
    node_keys,
    overrides,
    peering,
    prepared_query,
    primary,
    raft,
    recovery_key,
    refusals,
    reload,
    services,
    session,
    snapshot,
    topology,
    txn,
    ui,
    ui_summary,
    usage,
)


def all_routes() -> list[Route]:
    return [route for module in _MODULES for route in module.ROUTES]
