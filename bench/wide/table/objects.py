"""The objects that the cases name, and the requests that create them. `bench/wide/data_set.py` adds the bulk."""

from typing import Any

from bench.compare import teams
from bench.wide.table.steps import Http, Variables, post, put
from tests.support.generated import jwt

#: The variables that need no request. With the bulk data, `$service` is on every node, and `$small_service` on three.
NAMES: Variables = {
    "client": "c1",
    "server": "s1",
    "node": "named0",
    "service": teams.service(0),
    "small_service": teams.service(1),
    "key": "app/named/key",
    "prefix": "app/",
    "kept_key": "kept/key",
    "state": "any",
    "gateway": "egress",
    "entry": "service-defaults",
    "kind": "service-defaults",
    "source": "caller",
    "service_id": "local",
    "service_name": "local",
    "check": "service:local",
    "policy_name": "named",
    "role_name": "named",
    "auth_method_name": "named",
    "query_name": "named",
    "peering_name": "named",
    "templated_policy_name": "builtin/service",
    "dns_name": f"{teams.service(1)}.service.consul",
    "jwt": jwt.TOKEN,
}

NODE_ADDRESS = "127.61.0.1"
RULES = 'key_prefix "jobs/" { policy = "read" }'
#: The timed steps use a token with these rules. It sees every row, but unlike a management token it is checked.
CALLER_RULES = "\n".join(
    [
        *(f'{kind} = "write"' for kind in ("acl", "operator")),
        *(f'{kind}_prefix "" {{ policy = "write" }}' for kind in ("agent", "event", "key", "node", "query", "session")),
        'service_prefix "" { policy = "write" intentions = "write" }',
    ]
)
JWT_CONFIG = {"JWTValidationPubKeys": [jwt.PUBLIC_KEY_PEM], "JWTSupportedAlgs": ["ES256"]}
LOCATED_NODES = ("$node", "$client", "$server")
COORDINATE: dict[str, Any] = {"Vec": [0, 0, 0, 0, 0, 0, 0, 0.01], "Error": 1.5, "Adjustment": 0, "Height": 0.001}


def register(node: str = "$node", /, **fields: Any) -> Http:
    """Return the registration of a service or check on an existing node."""
    return put("catalog/register", Node=node, SkipNodeUpdate=True, **fields)


def instance(service: str, *tags: str, **fields: Any) -> dict[str, Any]:
    return {"ID": service, "Service": service, "Port": 80, "Tags": ["bench", "v1", *tags], **fields}


def check(service: str, output: str = "ok") -> dict[str, Any]:
    return {"CheckID": f"up:{service}", "Name": "up", "ServiceID": service, "Status": "passing", "Output": output}


def sidecar(*tags: str, **fields: Any) -> dict[str, Any]:
    proxy = {"DestinationServiceName": "$small_service"}
    return instance("sidecar", *tags, Kind="connect-proxy", Proxy=proxy, **fields)


def local_service(name: str, *tags: str) -> Http:
    check = {"TTL": "24h", "Status": "passing"}
    return put("agent/service/register", Name=name, Port=80, Tags=["bench", *tags], Check=check)


def session(name: str) -> Http:
    return put("session/create", Name=name, Node="$client", LockDelay="0s", TTL="24h")


def terminating_gateway(**fields: Any) -> Http:
    return put("config", Kind="terminating-gateway", Name="$gateway", Services=[{"Name": "external", **fields}])


def ingress_gateway(port: int | str) -> Http:
    listener = {"Port": port, "Protocol": "tcp", "Services": [{"Name": "$small_service"}]}
    return put("config", Kind="ingress-gateway", Name="ingress", Listeners=[listener])


def binding_rule(path: str = "acl/binding-rule", **fields: Any) -> Http:
    return put(path, AuthMethod="$auth_method_name", BindType="service", BindName="job", **fields)


#: Creates the named objects in either product. All requests go to the client agent, with a management token.
SETUP: tuple[Http, ...] = (
    put("acl/policy", Name="caller", Rules=CALLER_RULES),
    put("acl/token", Policies=[{"Name": "caller"}]).keeping(caller_token="SecretID", caller_id="AccessorID"),
    put("acl/policy", Name="$policy_name", Rules=RULES).keeping(policy_id="ID", policy="ID"),
    put("acl/role", Name="$role_name", Policies=[{"Name": "$policy_name"}]).keeping(role_id="ID"),
    put("acl/token", Policies=[{"Name": "$policy_name"}]).keeping(token_id="AccessorID"),
    put("acl/auth-method", Name="$auth_method_name", Type="jwt", Config=JWT_CONFIG),
    binding_rule().keeping(binding_rule_id="ID"),
    put("catalog/register", Node="$node", Address=NODE_ADDRESS, NodeMeta={"rack": "named"}),
    *(put("coordinate/update", Node=node, Coord=COORDINATE) for node in LOCATED_NODES),
    register(Service=instance("$service", "canary"), Check=check("$service")),
    register(Service=instance("$small_service", "canary"), Check=check("$small_service")),
    register(Service=sidecar()),
    register(Service=instance("external")),
    register(Service=instance("$gateway", Kind="terminating-gateway")),
    register(Service=instance("ingress", Kind="ingress-gateway")),
    terminating_gateway(),
    ingress_gateway(8080),
    put("config", Kind="service-defaults", Name="$service", Protocol="http"),
    put("config", Kind="service-resolver", Name="$service", ConnectTimeout="3s"),
    post("connect/intentions", SourceName="$source", DestinationName="$service", Action="allow").keeping(
        intention="ID"
    ),
    post("connect/intentions", SourceName="$source", DestinationName="external", Action="allow"),
    post("query", Name="$query_name", Service={"Service": "$small_service"}).keeping(query="ID"),
    post("query", Name="large", Service={"Service": "$service"}),
    put("kv/$key", "value"),
    put("kv/resolve", "value"),
    session("named").keeping(session="ID"),
    local_service("$service_id"),
    put("event/fire/named", "payload"),
)

#: Follows `SETUP` in Rostra, for the routes and commands that Consul lacks.
OWN_SETUP: tuple[Http, ...] = (
    put("rostra/history/prefix/kept/"),
    put("txn", [{"KV": {"Verb": "set", "Key": "$kept_key", "Value": "YQ=="}}]).keeping(
        index="Results.0.KV.ModifyIndex"
    ),
    post("peering/token", PeerName="named"),
    put("operator/join-token", {}),
)
