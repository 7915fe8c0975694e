"""The requests that are measured. A GET route without placeholders needs no example here."""

import re
from dataclasses import dataclass

from rostra.agent.api import routes
from tests.cluster.loop_work.data import FIRST, PEER


@dataclass(frozen=True)
class Read:
    """A request that misses the cache. The response must contain `text`, at least once per object if `is_large`."""

    path: str
    text: str = ""
    is_large: bool = False
    method: str = "GET"
    body: object = None
    status: int = 200

    @property
    def name(self):
        return f"{self.method} {self.path}"

    async def prepare(self, site):
        pass

    async def run(self, site):
        reply = await site.request(self.method, self.path, self.body, self.status)
        assert reply.body.count(self.text.encode()) >= (site.size - 1 if self.is_large else 1), reply.body[:300]


class RestrictedRead(Read):
    """A request with a token that may read only one key of the tree, and one node."""

    @property
    def name(self):
        return f"{super().name} with few permissions"

    async def run(self, site):
        rules = 'key "app/tree/69/key" { policy = "read" } node "node-69" { policy = "read" }'
        policy = await site.request("PUT", "acl/policy", {"Name": f"few-{site.node.store.index}", "Rules": rules})
        token = await site.request("PUT", "acl/token", {"Policies": [{"ID": policy.json["ID"]}]})
        (found,) = (await site.request("GET", self.path, token=token.json["SecretID"])).json
        assert self.text in str(found)


def large(text, *paths):
    return [Read(path, text, is_large=True) for path in paths]


def small(text, *paths):
    return [Read(path, text) for path in paths]


#: A route that accepts one of these parameters needs an example with it.
IMPORTANT_PARAMETERS = {"filter", "node-meta", "recurse", "separator"}

_PAIR = "source=svc-0&destination=web"
_CALLER = f"spiffe://{FIRST}.consul/ns/default/dc/dc1/svc/svc-0"
_RACK = "node-meta=rack:r1"

EXAMPLES = [
    *large("app/tree/", "kv/app/tree/?recurse", "kv/app/tree/?keys", "kv/app/tree/?keys&separator=/"),
    *large("app/tree/", "rostra/history/kv/app/tree/?recurse", "rostra/history/kv/app/tree/?recurse&at={old}"),
    *large("app/tree/", "rostra/rollback/kv/app/tree/?recurse&to={old}"),
    *large("app/tree/", "rostra/purge/kv/app/tree/?recurse"),
    *small("Purged", "rostra/purge/config/service-resolver/web", f"rostra/purge/policy/{FIRST}"),
    *small("Purged", f"rostra/purge/intention?{_PAIR}"),
    *small("app/tree/", "rostra/undo/{old}"),
    *small("app/tree/", "rostra/changes/kv/app/tree/?limit=50"),
    *small("app/tree/", "kv/app/?keys&separator=/", "kv/app/tree/0/key", "rostra/history/kv/app/tree/0/key"),
    *small(FIRST, "kv/app/locks/0?why", f"session/info/{FIRST}", f"query/{FIRST}", "query/query-0/explain"),
    *large("hub", "session/list", "session/node/hub"),
    *large("query-", "query"),
    *large("lost-", "operator/revoked-keys"),
    *large(
        "node-",
        "catalog/nodes",
        f"catalog/nodes?{_RACK}&filter=Node != x&near=node-0",
        f"catalog/nodes?peer={PEER}",
        f"catalog/service/web?{_RACK}&filter=Node != x&tag=v1",
        f"catalog/connect/web?{_RACK}&filter=Node != x&merge-central-config",
        "health/service/web?cached",
        f"health/service/web?{_RACK}&filter=Node.Node != x&passing&near=node-0",
        f"health/service/web?peer={PEER}",
        f"health/connect/web?{_RACK}&filter=Node.Node != x",
        f"health/checks/web?{_RACK}&filter=Node != x",
        "health/state/any",
        f"health/state/passing?{_RACK}&filter=Node != x",
        f"health/state/any?peer={PEER}",
        "coordinate/nodes",
        "query/query-0/execute?near=node-0",
        "agent/members?filter=Name != x",
        "internal/ui/nodes?filter=Node != x",
        "internal/page/members",
    ),
    *small("node-0", "catalog/nodes?node-meta=rack:r0", "coordinate/node/node-0"),
    *small("node-", "health/service/web?explain&tag=v2", "agent/dns/web.service.consul?type=SRV"),
    *large(
        "node-",
        "agent/dns/v1.web.service.consul",
        "agent/dns/v2.web.service.consul",
        "agent/dns/web.service.all.datacenters.consul?type=SRV",
        "agent/dns/query-1.query.consul?type=SRV",
    ),
    *small("Rcode", "agent/dns/missing.node.consul", "agent/dns/1.2.0.192.in-addr.arpa?type=PTR"),
    *small("[]", "health/state/critical"),
    *small("web", "catalog/services?node-meta=rack:r0", f"catalog/services?{_RACK}", "discovery-chain/svc-0"),
    *large(
        "svc-",
        "catalog/services",
        "catalog/services?filter=ServicePort == 80",
        f"catalog/services?peer={PEER}",
        "catalog/node/hub?filter=Port == 80",
        f"catalog/node/hub?peer={PEER}",
        "catalog/node-services/hub?filter=Port == 80",
        "health/node/hub?filter=Node != x",
        "health/state/warning",
        "config/service-router?filter=Name != x",
        "config/service-intentions",
        "config/service-intentions/web",
        "connect/intentions?filter=Action == allow",
        "connect/intentions/match?by=source&name=web",
        "connect/intentions/match?by=destination&name=web",
        "exported-services",
        "imported-services",
        f"peering/{PEER}",
        f"internal/ui/exported-services?peer={PEER}",
        "internal/ui/node/hub",
        "internal/ui/services?filter=Service.Port == 80",
        "internal/ui/gateway-intentions/egress",
        "internal/ui/gateway-services-nodes/egress",
        "internal/page/services?details",
    ),
    *small("svc-", "internal/page/problems"),
    *small("svc-0", f"connect/intentions/exact?{_PAIR}", f"connect/intentions/{FIRST}", "config/service-router/svc-0"),
    *small("true", f"connect/intentions/check?{_PAIR}", f"connect/intentions/explain?{_PAIR}"),
    *small("svc-0", f"rostra/history/intention?{_PAIR}"),
    *small("web", "rostra/history/config/service-resolver/web"),
    *small("policy-0", f"rostra/history/policy/{FIRST}"),
    *large("policy-", "acl/policies", "acl/roles", f"acl/roles?policy={FIRST}"),
    *large("policy-", "acl/tokens", f"acl/tokens?role={FIRST}"),
    *large("method-", "acl/auth-methods", "acl/binding-rules?authmethod=method-0"),
    *small("policy-0", f"acl/policy/{FIRST}", "acl/policy/name/policy-0", f"acl/token/{FIRST}?expanded=true"),
    *small("policy-0", f"acl/role/{FIRST}", "acl/role/name/role-0", "acl/who-can?resource=service&name=web&verb=read"),
    *small("policy-0", f"acl/explain?accessor={FIRST}&resource=service&name=web&verb=read"),
    *small("method-0", "acl/auth-method/method-0", f"acl/binding-rule/{FIRST}"),
    *small("local", "agent/service/local", "agent/health/service/id/local", "agent/health/service/name/local"),
    *small("local", "agent/services?filter=ID == local"),
    *small("ingress", "catalog/gateway-services/ingress", "internal/ui/service-topology/web?kind="),
    *small(
        "",
        f"health/ingress/web?{_RACK}&filter=Node.Node != x",
        "agent/checks?filter=Node != x",
        "acl/templated-policy/name/builtin/service",
        "config/schema/service-router",
        "connect/traffic/web",
        "connect/connections?destination=web",
        "connect/host-denies",
        "agent/connect/ca/leaf/web",
        "operator/join/node-0",
        "internal/page/gateway/egress",
        f"rostra/rollback/intention?{_PAIR}&to={{now}}",
        "rostra/rollback/config/service-resolver/web?to={now}",
        f"rostra/rollback/policy/{FIRST}?to={{now}}",
        "internal/page/gateway-certificates/ingress",
        "internal/page/certificate/s1",
        "internal/page/totals?details",
        f"link/{PEER}",
    ),
    *small(
        "svc-",
        "rostra/timeline?limit=50",
        "rostra/timeline?service=web&limit=50",
        "rostra/health-history/node/hub?limit=50",
    ),
    *small("node-", "rostra/health-history/service/web?limit=50"),
    RestrictedRead("kv/app/?keys&separator=/", "app/tree/"),
    RestrictedRead("kv/app/?recurse", "app/tree/69"),
    RestrictedRead("catalog/nodes", "node-69"),
    Read("discovery-chain/svc-0", "web", method="POST", body={}),
    Read("agent/connect/authorize", "Authorized", method="POST", body={"Target": "web", "ClientCertURI": _CALLER}),
    Read("txn", "app/tree/", True, "PUT", [{"KV": {"Verb": "get-tree", "Key": "app/tree/"}}]),
    Read(
        "connect/intentions/lint",
        method="POST",
        body={"Kind": "service-intentions", "Name": "web", "Sources": [{"Name": "a", "Action": "deny"}]},
    ),
    Read("config/lint", method="POST", body={"Kind": "service-resolver", "Name": "web", "Subsets": {"v1": {}}}),
    Read("operator/keyring", "node-", status=500),  # as in Consul without gossip encryption
    Read("internal/federation-state/dc1", "No mesh gateway", status=404),
    *large("svc-", "agent/connect/proxy/proxy"),
]

#: The GET routes that are not run, with the reason.
NOT_RUN = {
    **dict.fromkeys(
        (
            "/v1/acl/rules/translate/{id}",
            "/v1/acl/info/{id}",
            "/v1/acl/list",
            "/v1/operator/utilization",
            "/v1/internal/ui/metrics-proxy/{name}",
        ),
        "always returns the same error",
    ),
    **dict.fromkeys(
        ("/v1/agent/connect/envoy/config/{id}", "/v1/agent/connect/envoy/clusters/{id}"),
        "needs Envoy, and converts its result in another thread",
    ),
    "/v1/agent/monitor": "streams the process log without end, and reads no state",
    "/v1/agent/metrics/stream": "repeats /v1/agent/metrics without end",
}


def read_routes():
    return [route for route in routes.all_routes() if route.method == "GET" and route.path not in NOT_RUN]


def is_example(read, route):
    pattern = re.sub(r"\{\w+\}", ".+", route.path.replace("/v1/", "GET "))
    return bool(re.fullmatch(pattern, read.name.partition("?")[0]))


def examples_of(route):
    return [one for one in EXAMPLES if is_example(one, route)]


def all_reads():
    others = [route.path.removeprefix("/v1/") for route in read_routes() if not examples_of(route)]
    assert not [path for path in others if "{" in path], "add an example to EXAMPLES"
    return [*map(Read, others), *EXAMPLES]
