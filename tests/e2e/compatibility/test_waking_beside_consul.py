"""The same writes wake the same blocking queries in Rostra and in Consul 1.8.7, or the difference has a reason.

One client follows each request on each side. After a write it has `slept`, got a `change` of the body, or got a
`signal`: a new index with the same body. The seed decides the order of the writes.
"""

import asyncio
import json
import random
import re
from contextlib import AsyncExitStack
from functools import partial

import aiohttp
import pytest
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

from rostra.agent.api.routes import all_routes
from tests.support.consul.differences import IN_MANUAL, MINOR
from tests.support.consul.permissions import ACLS
from tests.support.processes import new_host
from tests.support.real_consul import needs_consul, running_consul
from tests.support.waiting import eventually

LISTS = "(catalog/services|health/(node/.*|checks/.*|state/any))$"
#: The requests whose signals clients use.
SIGNALLED = f"{LISTS}|kv/config/(none|app,dev).*[?]"
INSTANCES = "waking of the lists of services and checks"
#: (request, write, Consul's outcome, Rostra's outcome) as regular expressions, and the topic of the difference.
DIFFERENCES = [
    ((f"^(?!{SIGNALLED})", "", "signal", "slept"), "blocking queries"),
    (("^kv/config/(none|app,dev)", "^(?!key)", "signal", "slept"), "a waiting query on an empty listing"),
    (("^kv/config/app,dev/[?]", "sibling", "slept", "signal"), "a waiting query on an empty listing"),
    (("^health/", "repeated", "signal", "slept"), INSTANCES),
    (("^health/(node|checks)", "other service", "signal", "slept"), INSTANCES),
    ((LISTS, "node address|without sending", "slept", "signal"), INSTANCES),
    (("^health/state/critical", "node address|tags", "slept", "signal"), INSTANCES),
    (("^health/state/critical", "tags", "slept|signal", "change"), "`ServiceTags` of a check"),
    (("intentions/match", "intention", "missed", "change"), "the index of `connect/intentions/match`"),
    (("catalog/connect", "sidecar", "missed", "change"), "the index of `catalog/connect`"),
    (("gateway-services-nodes", "listener", "change", "slept"), "`GatewayConfig` in `internal/ui/`"),
]
#: The blocking routes that Consul 1.8.7 lacks, or on which it does not block.
ONLY_ROSTRA = (
    "link|peering|(ex|im)ported-services|operator/|internal/page/|site-roots|topology|overview|gateway-intentions"
    "|intentions/exact|ca/configuration"
)
#: The routes whose results change by timers, so that no waking can be attributed to a write.
TIMED = "coordinate/|federation-state"
NAMES = {"service": "web", "node": "n0", "gateway": "ingress", "name": "x", "state": "any", "key": "config/app/a"}
#: The requests of the routes that need several, or other names.
REQUESTS = {
    "acl/policy/{id}": ["acl/policy/{policy}"],
    "acl/role/{id}": ["acl/role/{role}"],
    "acl/token/{id}": ["acl/token/{token}"],
    "acl/binding-rule/{id}": ["acl/binding-rule/{rule}"],
    "config/{entry}": ["config/service-defaults", "config/service-defaults/db"],
    "connect/intentions/match": ["connect/intentions/match?by=destination&name=web"],
    "catalog/services": ["catalog/services", "catalog/services?node-meta=rack:0"],
    "health/service/{service}": ["health/service/web", "health/service/web?passing", "health/service/none"],
    "health/state/{state}": ["health/state/any", "health/state/critical", "health/state/any?node-meta=rack:0"],
    "kv/{key}": [
        f"kv/{key}{form}"
        for key in ("config/app/", "config/app/a", "config/app,dev/", "config/none/", "config/none.yml", "none/")
        for form in ("", "?recurse", "?keys")
    ],
}
PEM = ec.generate_private_key(ec.SECP256R1()).public_key().public_bytes(Encoding.PEM, PublicFormat.SubjectPublicKeyInfo)
METHOD = {"Name": "x", "Type": "jwt", "Config": {"JWTValidationPubKeys": [PEM.decode()]}}
RULE = {"AuthMethod": "x", "BindType": "role", "BindName": "x"}
INTENTION = {"SourceName": "db", "DestinationName": "web", "SourceType": "consul", "Action": "deny"}
SESSION = {"Node": "n0", "Checks": [], "NodeChecks": []}


def register(node, **parts):
    return "PUT", "catalog/register", {"Node": node, "Address": "192.0.2.1", "SkipNodeUpdate": True, **parts}


def instance(node, name, port, **more):
    check = {"Name": name, "ServiceID": name, "Status": "passing"}
    return register(node, Service={"Service": name, "Port": port, **more}, Check=check)


def writes(turn):
    """Return the writes of one turn by name. All but the repeated ones differ from those of the previous turn."""
    is_odd = turn % 2
    note = {"Description": str(turn)}
    listener = {"Port": 80 + turn, "Protocol": "tcp", "Services": [{"Name": "web"}]}
    proxy = {"Kind": "connect-proxy", "Proxy": {"DestinationServiceName": "web"}}
    at_agent = {"Name": "web", "Port": 9001 + turn, "Check": {"TTL": "1h", "Status": "passing"}}
    status = "critical" if is_odd else "passing"
    removal = "PUT", "catalog/deregister", {"Node": "n1", "ServiceID": "web"}
    return {
        "node address": register("n0", SkipNodeUpdate=False, Address=f"192.0.2.{turn + 1}", NodeMeta={"rack": "0"}),
        "node metadata": register("n1", SkipNodeUpdate=False, NodeMeta={"turn": str(turn)}),
        "node check": register("n0", Check={"Name": "disk", "Status": status}),
        "move": instance("n0", "web", 9001 + turn),
        "move at the agent": ("PUT", "agent/service/register", at_agent),
        "move without sending the check": register("n0", Service={"Service": "web", "Port": 8001 + turn}),
        "instance without a check": removal if is_odd else register("n1", Service={"Service": "web"}),
        "other service's tags": instance("n1", "db", 1, Tags=[f"v{turn}"]),
        "other service's check": register("n1", Check={"Name": "load", "ServiceID": "db", "Status": status}),
        "other service: sidecar": instance("n1", "proxy", 1 + turn, **proxy),
        "other service: gateway": instance("n1", "ingress", 1 + turn, Kind="ingress-gateway"),
        "repeated registration": instance("n0", "cache", 1),
        "key": ("PUT", "kv/config/app/a", turn),
        "key added or deleted": ("DELETE" if is_odd else "PUT", "kv/config/app/b", None),
        "key in a sibling folder": ("PUT", "kv/config/other/a", turn),
        "distant key": ("PUT", "kv/z", turn),
        "repeated key": ("PUT", "kv/config/app/c", 0),
        "service-defaults": ("PUT", "config", {"Kind": "service-defaults", "Name": "db", "ExternalSNI": f"s{turn}"}),
        "resolver": ("PUT", "config", {"Kind": "service-resolver", "Name": "web", "ConnectTimeout": f"{turn + 1}s"}),
        "listener": ("PUT", "config", {"Kind": "ingress-gateway", "Name": "ingress", "Listeners": [listener]}),
        "intention": ("POST", "connect/intentions", INTENTION | {"SourceName": f"s{turn}"}),
        "session": ("PUT", "session/destroy/{session}", None) if is_odd else ("PUT", "session/create", SESSION),
        "event": ("PUT", "event/fire/deploy", None),
        "query": ("PUT", "query/{query}", {"Name": f"q{turn}", "Service": {"Service": "web"}}),
        "policy": ("PUT", "acl/policy/{policy}", {"Name": "x"} | note),
        "role": ("PUT", "acl/role/{role}", {"Name": "x"} | note),
        "token": ("PUT", "acl/token/{token}", note),
        "auth method": ("PUT", "acl/auth-method/x", METHOD | note),
        "binding rule": ("PUT", "acl/binding-rule/{rule}", RULE | note),
    }


def requests():
    for route in all_routes():
        path = route.path.removeprefix("/v1/")
        if route.method == "GET" and "index" in route.query and not re.search(f"{ONLY_ROSTRA}|{TIMED}", path):
            yield from REQUESTS.get(path, [path])


def unordered(value):
    """Sort the lists in a JSON value, because Consul builds some of them from maps."""
    if isinstance(value, dict):
        return {name: unordered(one) for name, one in sorted(value.items())}
    return sorted(map(unordered, value), key=repr) if isinstance(value, list) else value


class Side:
    """One agent. The dicts have an index and a body for each request."""

    def __init__(self, http):
        self.http = http
        self.names = dict(NAMES)
        self.before = {}
        self.after = {}
        self.followed = {}

    async def send(self, method, path, body=None, **query):
        async with self.http.request(method, "/v1/" + path.format(**self.names), json=body, params=query) as response:
            text = await response.text()
        assert response.status == 200 or (response.status, method) == (404, "GET"), (response.url, text)
        return int(response.headers.get("X-Consul-Index", 0)), unordered(json.loads(text or "null"))

    async def fill(self):
        await eventually(partial(self.send, "PUT", "acl/auth-method", METHOD), 60)
        await self.send(*register("n0"))
        for name, *request in (
            ("policy", "PUT", "acl/policy", {"Name": "x"}),
            ("role", "PUT", "acl/role", {"Name": "x"}),
            ("token", "PUT", "acl/token", {}),
            ("rule", "PUT", "acl/binding-rule", RULE),
            ("query", "POST", "query", {"Name": "q", "Service": {"Service": "web"}}),
            ("session", "PUT", "session/create", SESSION),
        ):
            _, made = await self.send(*request)
            self.names[name] = made.get("AccessorID") or made["ID"]
        for write in writes(0).values():
            await self.write(write)

    async def write(self, write):
        """Send a write, and wait for the two kinds that Consul applies later."""
        _, path, body = write
        _, made = await self.send(*write)
        if path.startswith("event"):
            await eventually(partial(self._shows, "event/list", made["ID"]), 60)
        elif path.startswith("agent"):
            await eventually(partial(self._shows, "catalog/node/o", f"'Port': {body['Port']}"), 60)

    async def _shows(self, path, text):
        return text in repr(await self.send("GET", path))

    async def read_all(self):
        self.before = self.after
        self.after = {path: await self.send("GET", path) for path in requests()}

    async def follow(self, path):
        self.followed[path] = self.after[path]
        while index := self.followed[path][0]:
            self.followed[path] = await self.send("GET", path, index=index, wait="10m")

    def outcome(self, path):
        index, body = self.followed[path]
        if self.before[path][1] != self.after[path][1]:
            return "change" if body == self.after[path][1] else "missed"
        return "signal" if index > self.before[path][0] else "slept"


def agree(name, consul, rostra):
    cases = [(path, name, consul.outcome(path), rostra.outcome(path)) for path in rostra.after]
    different = [case for case in cases if case[2] != case[3] or case[3] == "missed"]
    unknown = [case for case in different if not any(all(map(re.search, one, case)) for one, _ in DIFFERENCES)]
    assert not unknown, str(unknown)
    return True


def test_each_difference_is_documented():
    assert not [topic for _, topic in DIFFERENCES if topic not in IN_MANUAL + MINOR]


@needs_consul
@pytest.mark.slow
@pytest.mark.e2e
@pytest.mark.long
@pytest.mark.parametrize("consul_api", ["1.8", "1.22"])
@pytest.mark.seeds(1)
async def test_the_same_writes_wake_the_same_queries(processes, consul_api, seed):
    asyncio.get_running_loop().set_debug(False)
    chance = random.Random(f"{seed} {consul_api}")
    acls = "-hcl=" + ACLS % "deny"
    ours = processes.dev("o", acls, f'-hcl=consul_api = "{consul_api}"')
    async with AsyncExitStack() as stack:
        sides = []
        for host, port in stack.enter_context(running_consul(acls, host=new_host())), (ours.host, ours.ports.http):
            http = aiohttp.ClientSession(f"http://{host}:{port}", connector=aiohttp.TCPConnector(limit=0))
            side = Side(await stack.enter_async_context(http))
            sides.append(side)
            await side.fill()
            await side.read_all()
        group = await stack.enter_async_context(asyncio.TaskGroup())
        for side in sides:
            for path in side.after:
                stack.callback(group.create_task(side.follow(path)).cancel)
            await side.read_all()
        for turn in (1, 2):
            planned = list(writes(turn).items())
            for name, write in chance.sample(planned, len(planned)):
                for side in sides:
                    await side.write(write)
                for side in sides:
                    await side.read_all()
                await eventually(partial(agree, name, *sides), 10, f"seed {seed}")
