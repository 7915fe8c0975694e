"""The request bodies that no table declares, and the responses of the most used routes.

Responses are built from the fields of filters and request bodies. The replay of the releases checks them.
"""

from docs.generate.openapi.schemas import (
    ANY,
    BINARY,
    BOOLEAN,
    INTEGER,
    OBJECT,
    STRING,
    UNSIGNED_64,
    Json,
    Schemas,
    array_of,
    camel_case,
    each,
    map_of,
    nullable,
)
from rostra.agent.api import config_entry, prepared_query, txn
from rostra.agent.api.acl import policies, roles, tokens
from rostra.agent.api.entries import discovery_chain
from rostra.agent.views import filter_fields
from rostra.mesh.entries import INTENTIONS, KINDS

JSON = "application/json"
TEXT = "text/plain"
BYTES = "application/octet-stream"

#: The media types of successful responses, for the routes that have others than JSON.
MEDIA_TYPES = {
    "GET /v1/agent/health/service/id/{id}": (JSON, TEXT),
    "GET /v1/agent/health/service/name/{name}": (JSON, TEXT),
    "GET /v1/agent/metrics": (JSON, TEXT),
    "GET /v1/agent/metrics/proxies": (TEXT,),
    "GET /v1/agent/monitor": (TEXT,),
    "GET /v1/connect/ca/health": (TEXT,),
    "GET /v1/connect/ca/roots": (JSON, "application/pem-certificate-chain"),
    "GET /v1/kv/{key}": (JSON, TEXT),
    "GET /v1/operator/audit": ("application/x-ndjson",),
    "GET /v1/snapshot": ("application/x-gzip",),
}
#: The other statuses with which a route sends the body of a successful response.
STATUSES_WITH_BODY = {
    "GET /v1/agent/health/service/id/{id}": {404: "It does not exist.", 429: "A check warns.", 503: "A check fails."},
    "GET /v1/agent/health/service/name/{name}": {404: "None exists.", 429: "A check warns.", 503: "A check fails."},
    "GET /v1/connect/ca/health": {429: "The CA needs attention.", 503: "The CA is failing."},
    "GET /v1/operator/autopilot/health": {429: "The cluster is not healthy."},
    "PUT /v1/txn": {409: "The transaction was rolled back; see `Errors`."},
}
#: These routes respond with JSON or with nothing. They declare no body, because a client would fail on an empty one.
OPTIONAL_BODY = {"PUT /v1/snapshot"}
#: The 404 of these routes has no body, as in Consul.
EMPTY_404 = {
    "GET /v1/coordinate/node/{node}",
    "GET /v1/internal/ui/node/{node}",
    "GET /v1/kv/{key}",
    "GET /v1/link/{name}",
}
#: By the name of a response's schema. The agent's own services and checks have no indexes.
_ALWAYS_PRESENT = {
    "CatalogService": "ID Node Address Datacenter TaggedAddresses NodeMeta ServiceKind ServiceID ServiceName"
    " ServiceTags ServiceAddress ServiceWeights ServiceMeta ServicePort ServiceEnableTagOverride CreateIndex"
    " ModifyIndex",
    "Check": "Node CheckID Name Status Notes Output ServiceID ServiceName ServiceTags Type",
    "Created": "ID",
    "ExpandedToken": "AccessorID Description Local CreateTime Hash CreateIndex ModifyIndex",
    "Instance": "Node Service Checks",
    "Intention": "ID Description SourceNS SourceName DestinationNS DestinationName SourceType Action Precedence"
    " CreateIndex ModifyIndex",
    "IntentionCheck": "Allowed",
    "KeyValue": "Key Value Flags LockIndex CreateIndex ModifyIndex",
    "LeafCertificate": "SerialNumber CertPEM PrivateKeyPEM Service ServiceURI ValidAfter ValidBefore",
    "ListedPolicy": "ID Name Description Datacenters Hash CreateIndex ModifyIndex",
    "LocalHealth": "AggregatedStatus Service Checks",
    "Member": "Name Addr Port Status Tags",
    "Node": "ID Node Address Datacenter TaggedAddresses Meta CreateIndex ModifyIndex",
    "NodeServices": "Node Services",
    "Policy": "ID Name Description Rules Hash CreateIndex ModifyIndex",
    "QueryResult": "Service Nodes DNS Datacenter Failovers",
    "Role": "ID Name Description Hash CreateIndex ModifyIndex",
    "Service": "ID Service Tags Address Meta Port Weights EnableTagOverride",
    "Session": "ID Name Node LockDelay Behavior TTL NodeChecks ServiceChecks CreateIndex ModifyIndex",
    "Token": "AccessorID Description Local CreateTime Hash CreateIndex ModifyIndex",
    "TransactionError": "OpIndex What",
    "TransactionOutcome": "Results Errors",
}
_INDEXES = each(INTEGER, "CreateIndex ModifyIndex")
_STRINGS = array_of(STRING)
_BASE64 = STRING | {"contentEncoding": "base64"}


def requests(schemas: Schemas) -> dict[str, tuple[str, Json]]:
    """Return the media type and schema of each body that its handler does not read with one table."""
    entry = config_entries(schemas)
    draft = schemas.of_table(KINDS[INTENTIONS].table)
    overrides = schemas.of_table(discovery_chain._OVERRIDES, "ChainOverrides")
    changes = schemas.of_table(config_entry._BESIDE_WRITES)["properties"]
    changes = schemas.object("ConfigChanges", {"Write": array_of(entry)}, changes)
    question = schemas.object("PermissionQuestion", each(STRING, "Resource Access Segment"))
    authority = schemas.object(
        "CAConfiguration", {"Provider": STRING, "Config": OBJECT, "ForceWithoutCrossSigning": BOOLEAN}
    )
    query = schemas.of_table(prepared_query._QUERY, "PreparedQuery")  # its handler decodes two parts separately
    service = schemas.of_table(prepared_query._SERVICE)
    service["properties"]["Failover"] = schemas.of_table(prepared_query._FAILOVER, "QueryFailover")
    schemas.named["PreparedQuery"]["properties"]["Service"] = schemas.name("QueryService", service)
    operation = schemas.of_table(txn._OPERATION, "TransactionOperation")
    schemas.named["TransactionOperation"]["properties"]["KV"]["properties"]["Flags"] = UNSIGNED_64
    return {
        **each_route((JSON, query), "POST query, PUT query/{query}"),
        **each_route((BYTES, BINARY), "PUT kv/{key}, PUT event/fire/{name}, PUT snapshot, PUT snapshot/preview"),
        **each_route((JSON, entry), "PUT config, POST config/lint"),
        **each_route((JSON, draft), "POST connect/intentions/explain, POST connect/intentions/lint"),
        **each_route((JSON, overrides), "POST discovery-chain/{service}"),
        **each_route((JSON, changes), "PUT config/apply, POST connect/flows/simulate"),
        **each_route((JSON, array_of(operation)), "PUT txn"),
        **each_route((JSON, array_of(question)), "POST internal/acl/authorize"),
        **each_route((JSON, authority), "PUT connect/ca/configuration"),
        **each_route((JSON, OBJECT), "PUT agent/connect/flows/{id}, PUT agent/migration/{step}"),
    }


def config_entries(schemas: Schemas) -> Json:
    """Return the schema of a configuration entry of any kind."""
    kinds = []
    for kind in KINDS.values():
        name = f"{camel_case(kind.name)}Entry"
        kinds.append(schemas.of_table(kind.table, name))
        schema = schemas.named[name]
        schema["description"] = kind.help
        schema["properties"]["Kind"] = STRING | {"const": kind.name}
        schema["required"] = sorted({"Kind", *schema.get("required", ())})
    return schemas.name("ConfigEntry", {"oneOf": kinds})


def responses(schemas: Schemas) -> dict[str, Json]:
    """Return the schemas of successful JSON responses, by route."""
    found = _catalog(schemas) | _key_value(schemas) | _acl(schemas) | _mesh(schemas)
    for name, fields in _ALWAYS_PRESENT.items():
        schemas.require(name, fields)
    return found


def explanation(schemas: Schemas) -> Json:
    """Return the schema of the response to `?explain`."""
    reason = schemas.object("Reason", each(STRING, "Rule Text"))
    names = each(STRING, "Node Service ServiceID CheckID Status Datacenter")
    candidate = schemas.object("Candidate", names, each(BOOLEAN, "In Guarded"), {"Why": array_of(reason)})
    source = schemas.object("Source", each(STRING, "Mode Text"), {"Stale": BOOLEAN, "Datacenters": array_of(OBJECT)})
    properties = {"Source": source, "Candidates": array_of(candidate)}
    return schemas.name("Explanation", {"type": "object", "properties": properties, "required": [*properties]})


def each_route(value, routes: str) -> dict:
    """Give a value to each of the comma-separated routes, which are written without `/v1/`."""
    return {route.replace(" ", " /v1/"): value for route in routes.split(", ")}


def _catalog(schemas: Schemas) -> dict[str, Json]:
    schemas.of_fields(filter_fields.UPSTREAM_FIELDS, "Upstream", Config=nullable(OBJECT))
    schemas.of_fields(filter_fields.PROXY_FIELDS, "Proxy", Config=nullable(OBJECT), LocalServicePorts=array_of(OBJECT))
    node = schemas.of_fields(filter_fields.NODE_FIELDS, "Node", **_INDEXES)
    service = schemas.of_fields(
        filter_fields.SERVICE_FIELDS, "Service", **_INDEXES, **each(STRING, "Datacenter ContentHash")
    )
    marks = {"GuardedStatus": STRING, "FlapScore": {"type": "number"}}
    check = schemas.of_fields(
        filter_fields.CHECK_FIELDS, "Check", Definition=schemas.name("CheckTarget", OBJECT), **marks, **_INDEXES
    )
    instance = schemas.of_fields(filter_fields.INSTANCE_FIELDS, "Instance", Guarded=BOOLEAN)
    listed = schemas.of_fields(filter_fields.CATALOG_SERVICE_FIELDS, "CatalogService", **_INDEXES)
    on_node = schemas.object("NodeServices", {"Node": node, "Services": map_of(service)})
    health = {"AggregatedStatus": STRING, "Service": nullable(service), "Checks": nullable(array_of(check))}
    health = schemas.object("LocalHealth", health)
    versions = each(INTEGER, "ProtocolMin ProtocolMax ProtocolCur DelegateMin DelegateMax DelegateCur")
    member = schemas.object(
        "Member", each(STRING, "Name Addr"), each(INTEGER, "Port Status"), {"Tags": map_of(STRING)}, versions
    )
    result = schemas.object(
        "QueryResult",
        each(STRING, "Service Datacenter PeerName ConsistencyLevel"),
        each(INTEGER, "Failovers Index LastContact"),
        {"Nodes": nullable(array_of(instance)), "DNS": map_of(STRING), "KnownLeader": BOOLEAN},
    )
    return {
        **each_route(array_of(instance), "GET health/service/{service}, GET health/connect/{service}"),
        **each_route(array_of(check), "GET health/node/{node}, GET health/checks/{service}, GET health/state/{state}"),
        **each_route(array_of(listed), "GET catalog/service/{service}, GET catalog/connect/{service}"),
        **each_route(_STRINGS, "GET catalog/datacenters, GET status/peers"),
        **each_route(BOOLEAN, "PUT catalog/register, PUT catalog/deregister"),
        "GET /v1/catalog/nodes": array_of(node),
        "GET /v1/catalog/node/{node}": nullable(on_node),
        "GET /v1/catalog/services": map_of(nullable(_STRINGS)),
        "GET /v1/agent/services": map_of(service),
        "GET /v1/agent/service/{id}": service,
        "GET /v1/agent/checks": map_of(check),
        "GET /v1/agent/health/service/name/{name}": array_of(health),
        "GET /v1/agent/members": array_of(member),
        "GET /v1/query/{query}/execute": result,
        "GET /v1/status/leader": STRING,
    }


def _key_value(schemas: Schemas) -> dict[str, Json]:
    numbers = {"Flags": UNSIGNED_64, "LockIndex": INTEGER} | _INDEXES
    pair = schemas.object("KeyValue", each(STRING, "Key Session"), {"Value": nullable(_BASE64)}, numbers)
    holds = each(nullable(OBJECT), "Holder LastHold")
    lock = schemas.object(
        "LockHistory", each(STRING, "Key ClosedFor"), {"LockIndex": INTEGER, "ClosedSlots": _STRINGS}, holds
    )
    session = schemas.object(
        "Session",
        each(STRING, "ID Name Node Behavior TTL"),
        {"LockDelay": INTEGER, "NodeChecks": nullable(_STRINGS), "ServiceChecks": nullable(array_of(OBJECT))},
        _INDEXES,
    )
    objects = {name: {"$ref": f"#/components/schemas/{name}"} for name in ("Node", "Service", "Check")}
    error = schemas.object("TransactionError", {"OpIndex": INTEGER, "What": STRING})
    outcome = schemas.object(
        "TransactionOutcome",
        {"Results": nullable(array_of(schemas.object("TransactionResult", {"KV": pair}, objects)))},
        {"Errors": nullable(array_of(error)), "KnownLeader": BOOLEAN, "ConsistencyLevel": STRING},
        each(INTEGER, "Index LastContact"),
    )
    sessions = "GET session/info/{session}, GET session/node/{node}, GET session/list, PUT session/renew/{session}"
    return {
        **each_route(BOOLEAN, "PUT kv/{key}, DELETE kv/{key}, PUT session/destroy/{session}"),
        **each_route(nullable(array_of(session)), sessions),
        "GET /v1/kv/{key}": {"anyOf": [array_of(pair), _STRINGS, lock]},
        "PUT /v1/session/create": schemas.object("Created", {"ID": STRING}),
        "PUT /v1/txn": outcome,
    }


def _acl(schemas: Schemas) -> dict[str, Json]:
    shown = each(STRING, "Hash") | _INDEXES
    policy = schemas.object("Policy", schemas.properties(policies._POLICY), shown)
    without_rules = {name: one for name, one in schemas.properties(policies._POLICY).items() if name != "Rules"}
    listed_policy = schemas.object("ListedPolicy", without_rules, shown)
    role = schemas.object("Role", schemas.properties(roles._ROLE), shown)
    token = schemas.object("Token", schemas.properties(tokens._TOKEN), shown, each(STRING, "CreateTime AuthMethod"))
    expanded = {"ExpandedPolicies": nullable(array_of(OBJECT)), "ExpandedRoles": nullable(array_of(OBJECT))}
    return {
        **each_route(token, "GET acl/token/self, PUT acl/token, PUT acl/token/{id}, POST acl/login"),
        **each_route(policy, "GET acl/policy/{id}, GET acl/policy/name/{name}, PUT acl/policy, PUT acl/policy/{id}"),
        **each_route(role, "GET acl/role/{id}, GET acl/role/name/{name}, PUT acl/role, PUT acl/role/{id}"),
        "GET /v1/acl/token/{id}": schemas.object("ExpandedToken", schemas.named["Token"]["properties"], expanded),
        "GET /v1/acl/tokens": array_of(token),
        "GET /v1/acl/policies": array_of(listed_policy),
        "GET /v1/acl/roles": array_of(role),
    }


def _mesh(schemas: Schemas) -> dict[str, Json]:
    more = each(STRING, "CreatedAt UpdatedAt Hash OpenConnections") | {"Permissions": array_of(OBJECT), "JWT": ANY}
    intention = schemas.of_fields(filter_fields.INTENTION_FIELDS, "Intention", **more, **_INDEXES)
    texts = "SerialNumber CertPEM PrivateKeyPEM Service ServiceURI ValidAfter ValidBefore"
    return {
        **each_route(intention, "GET connect/intentions/exact, GET connect/intentions/{intention}"),
        **each_route(BOOLEAN, "PUT connect/intentions/exact, DELETE connect/intentions/exact, PUT config"),
        "GET /v1/connect/intentions": array_of(intention),
        "GET /v1/connect/intentions/check": schemas.object("IntentionCheck", {"Allowed": BOOLEAN}),
        "GET /v1/agent/connect/ca/leaf/{service}": schemas.object("LeafCertificate", each(STRING, texts), _INDEXES),
    }
