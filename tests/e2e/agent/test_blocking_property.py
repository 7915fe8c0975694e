"""After any write, a changed body has a higher index and wakes a blocking query.

This is tested for every GET route that takes `?index`, alone and with each parameter that narrows it, and read from the
site itself, from a linked datacenter, with `?dc=*`, and from a peer. Other GET routes have no index to wait on.
The variables `SEED` and `ROUNDS` choose another order of the writes, and repeat them.

A second test follows the same routes through an outdated server, restarts and a snapshot restore.
"""

import asyncio
import json
import os
import random
import re
import time
from dataclasses import dataclass
from urllib.parse import quote

import aiohttp
import pytest
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec

from rostra.agent.api.routes import all_routes
from rostra.agent.http.parameters import read_parameters
from tests.support.processes import ProcessCluster
from tests.support.site_pair import MANAGEMENT, SitePair
from tests.support.waiting import eventually

SEED = int(os.environ.get("SEED", "1"))
ROUNDS = int(os.environ.get("ROUNDS", "1"))

#: Routes and parameters that do not have the property, and why.
EXCEPTIONS = {
    "/v1/agent/connect/ca/leaf/{service}": "the agent renews a certificate by itself, not after a write",
    "near": "as in Consul, a new order of the same rows is no change",
    "why": "it reports the leader's timers, and has no index",
    "global": "the indexes of other datacenters are unrelated to this one's",
}
#: Fields that depend on the time or on the responding server, and not on the state.
VOLATILE = {"StreamStatus", "DaysRemaining", "KnownLeader", "LastContact", "Index", "Source"}

PARAMETERS = {
    "authmethod": "m",
    "compile-dc": "dc2",
    "name": "deploy",
    "node-meta": "rack:0",
    "policy": "{policy}",
    "role": "{role}",
    "segment": "",
    "separator": "/&keys",
    "mesh": "preferred",
    "servicename": "web",
    "tag": "v0",
    **dict.fromkeys(("cached", "expanded", "explain", "keys", "merge-central-config", "passing"), "true"),
    **dict.fromkeys(("pem", "raw", "recurse"), "true"),
}
#: The first pattern that a path matches selects its filter.
FILTERS = {
    "catalog/nodes|ui/nodes": 'Meta.rack == "0"',
    "catalog/node": "v0 in Tags",
    "catalog/": 'NodeMeta.rack == "0"',
    "health/(node|checks|state)": "Status == passing",
    "health/|ui/services": 'Node.Meta.rack == "0"',
    "config/": 'Meta.v == "0"',
    "intentions": "Action == deny",
}
PLACEHOLDERS = {"service": "web", "node": "n0", "gateway": "ingress", "state": "passing", "key": "k"}
#: Requests for the routes whose placeholders are not in `PLACEHOLDERS`, or that have required parameters.
REQUESTS = {
    "acl/policy/{id}": ["acl/policy/{policy}"],
    "acl/policy/name/{name}": ["acl/policy/name/p0"],
    "acl/role/{id}": ["acl/role/{role}"],
    "acl/role/name/{name}": ["acl/role/name/r0"],
    "acl/token/{id}": ["acl/token/{token}"],
    "acl/auth-method/{name}": ["acl/auth-method/m"],
    "acl/binding-rule/{id}": ["acl/binding-rule/{rule}"],
    "config/{entry}": ["config/service-defaults", "config/service-resolver/web", "config/service-intentions"],
    "connect/intentions/exact": ["connect/intentions/exact?source=db&destination=web"],
    "connect/intentions/match": [
        "connect/intentions/match?by=destination&name=web",
        "connect/intentions/match?by=source&name=db&name=peer:dc2/db",
    ],
    "internal/federation-state/{name}": ["internal/federation-state/dc1"],
    "internal/ui/service-topology/{service}": ["internal/ui/service-topology/web?kind="],
    "link/{name}": ["link/east"],
    "peering/{name}": ["peering/east"],
}
#: What the peer exports is read at the peer's consumer.
AT_THE_PEER = "/v1/imported-services"


def requests_of(route):
    """Yield the route's request without narrowing parameters, and one with each of them."""
    path = route.path.removeprefix("/v1/")
    for request in REQUESTS.get(path, [path]):
        plain = request if "?" in request else f"{request}?"
        yield plain
        for name in sorted(route.query - read_parameters("ns peer") - EXCEPTIONS.keys()):
            if name == "filter":
                expression = next(text for pattern, text in FILTERS.items() if re.search(pattern, path))
                yield f"{plain}&filter={quote(expression)}"
            elif f"{name}=" not in plain:
                yield f"{plain}&{name}={PARAMETERS[name]}"


def without_volatile(fields):
    return {name: value for name, value in fields.items() if name not in VOLATILE}


@dataclass
class Reply:
    index: int  # 0 for an error without one
    content: tuple


class Target:
    """One URL, which one client polls and another follows with blocking queries."""

    def __init__(self, session, route, url):
        self.session = session
        self.route = route
        self.url = url
        self.has_changed = False
        self.wakeups = 0

    async def get(self, more=""):
        async with self.session.get(self.url + more) as response:
            body = await response.read()
        assert response.status in (200, 404) or body == b"ACL not found", (self.url, response.status, body)
        if body and response.content_type == "application/json":
            body = json.loads(body, object_hook=without_volatile)
        return Reply(int(response.headers.get("X-Consul-Index", "0")), (response.status, body))

    async def start(self):
        self.polled = self.followed = await self.get()
        assert self.polled.index, self.url

    async def follow(self):
        while True:
            reply = await self.get(f"&index={self.followed.index}&wait=10m")
            self.wakeups += 1
            self.followed = Reply(reply.index or self.followed.index, reply.content)
            if not reply.index:  # a missing policy is a 403 without an index, so its client can only poll
                await eventually(self._exists, 600)

    async def _exists(self):
        return (await self.get()).index

    async def check(self):
        before = self.polled
        now = await self.get()
        assert self.followed.content == now.content, f"the blocking query has missed a change: {self.url}"
        is_ordered = "dc=*" not in self.url and "event/list" not in self.url  # these indexes are hashes
        if now.content == before.content and re.search("cached|/agent/", self.url):
            is_ordered = False  # a watch's index advances only with its rows, so a hit can have a lower one than a miss
        if now.index:
            assert now.content == before.content or now.index != before.index, f"new body, old index: {self.url}"
            assert now.index >= before.index or not is_ordered, f"the index has decreased: {self.url}"
        self.has_changed |= now.content != before.content
        self.polled = Reply(now.index or before.index, now.content)
        return True


class Writes:
    """Writes at dc1. Each kind takes a version, 0 or 1, and writes something different for each."""

    def __init__(self, pair, chance):
        self.pair = pair
        self.chance = chance
        key = ec.generate_private_key(ec.SECP256R1()).public_key()
        pem = key.public_bytes(serialization.Encoding.PEM, serialization.PublicFormat.SubjectPublicKeyInfo).decode()
        self.method = {"Name": "m", "Type": "jwt", "Config": {"JWTValidationPubKeys": [pem]}}
        self.rule = {"AuthMethod": "m", "BindType": "role", "BindName": "r"}
        self.put("acl/auth-method", self.method)
        self.write_proxy_defaults(0)
        self.write_node(0)
        self.register("n0", Service={"Service": "cache"})
        token = self.put("acl/token", {"Policies": [{"Name": "global-management"}]})
        self.secret = token["SecretID"]
        self.ids = {
            "token": token["AccessorID"],
            "policy": self.put("acl/policy", {"Name": "p0"})["ID"],
            "role": self.put("acl/role", {"Name": "r0"})["ID"],
            "rule": self.put("acl/binding-rule", self.rule)["ID"],
            "query": pair.request("dc1", "POST", "query", {"Name": "q", "Service": {"Service": "web"}})["ID"],
            "session": self.put("session/create", {"Node": "n0", "Checks": []})["ID"],
        }
        self.kinds = [getattr(self, name) for name in dir(self) if name.startswith("write_")]

    def put(self, path, body=None):
        return self.pair.request("dc1", "PUT", path, body)

    def delete(self, path):
        self.pair.request("dc1", "DELETE", path)

    def register(self, node, **parts):
        self.put("catalog/register", {"Node": node, "Address": "192.0.2.1", "SkipNodeUpdate": True, **parts})

    def entry(self, kind, name, **fields):
        self.put("config", {"Kind": kind, "Name": name, **fields})

    def write_node(self, version):
        self.register("n0", SkipNodeUpdate=False, NodeMeta={"rack": str(version)})

    def write_service(self, version):
        check = {"Name": "c", "ServiceID": "web", "Status": ("passing", "critical")[version]}
        self.register("n0", Service={"Service": "web", "Tags": [f"v{version}"]}, Check=check)

    def write_other_node(self, version):
        if version:
            self.put("catalog/deregister", {"Node": "n1"})
        else:
            self.register("n1", NodeMeta={"rack": "0"}, Service={"Service": self.chance.choice(("web", "db"))})

    def write_node_check(self, version):
        self.register("n0", Check={"Name": "disk", "Status": ("passing", "warning")[version]})

    def write_sidecar(self, version):
        upstream = {"DestinationName": ("db", "cache")[version], "LocalBindPort": 1}
        proxy = {"DestinationServiceName": "web", "Upstreams": [upstream]}
        self.register("n0", Service={"Service": "web-proxy", "Kind": "connect-proxy", "Port": 2, "Proxy": proxy})

    def write_gateways(self, version):
        for name in ("ingress", "mesh"):
            self.register("n0", Service={"Service": name, "Kind": f"{name}-gateway", "Port": 3 + version})

    def write_ingress(self, version):
        listener = {"Port": 80, "Protocol": "http", "Services": [{"Name": ("web", "db")[version]}]}
        self.entry("ingress-gateway", "ingress", Listeners=[listener])

    def write_proxy_defaults(self, version):
        self.entry("proxy-defaults", "global", Config={"protocol": "http", "local_connect_timeout_ms": 100 + version})

    def write_service_defaults(self, version):
        mode = {"Mode": ("local", "remote")[version]}
        self.entry("service-defaults", self.chance.choice(("web", "db")), Meta={"v": str(version)}, MeshGateway=mode)

    def write_resolver(self, version):
        if version:
            self.delete("config/service-resolver/web")
        else:
            self.entry("service-resolver", "web", ConnectTimeout="3s")

    def write_exports(self, version):
        service = {"Name": ("*", "web")[version], "Consumers": [{"Peer": "west"}]}
        self.entry("exported-services", "default", Services=[service])

    def write_intention(self, version):
        self.put("connect/intentions/exact?source=db&destination=web", {"Action": ("deny", "allow")[version]})

    def write_override(self, version):
        (self.delete if version else self.put)("operator/overrides/intention?source=cache&destination=web")

    def write_keys(self, version):
        for key in ("k", "k/a/b"):
            self.pair.request("dc1", ("PUT", "DELETE")[version], f"kv/{key}")

    def write_session(self, version):
        if version:
            self.put(f"session/destroy/{self.ids['session']}")
        else:
            self.put("session/create", {"Node": "n0", "Checks": []})

    def write_event(self, version):
        self.put(f"event/fire/{('deploy', 'other')[version]}")

    def write_query(self, version):
        self.put(
            f"query/{self.ids['query']}", {"Name": "q", "Service": {"Service": "web", "OnlyPassing": bool(version)}}
        )

    def write_coordinate(self, version):
        self.put("coordinate/update", {"Node": "n0", "Coord": {"Vec": [version / 10] * 8, "Error": 1, "Height": 0.001}})

    def write_policy(self, version):
        self.put(f"acl/policy/{self.ids['policy']}", {"Name": f"p{version}"})

    def write_role(self, version):
        self.put(f"acl/role/{self.ids['role']}", {"Name": f"r{version}", "Policies": [{"ID": self.ids["policy"]}]})

    def write_token(self, version):
        policies = [{"Name": "global-management"}, {"ID": self.ids["policy"]}]
        more = {} if version else {"Roles": [{"ID": self.ids["role"]}], "ServiceIdentities": [{"ServiceName": "web"}]}
        self.put(f"acl/token/{self.ids['token']}", {"Policies": policies, **more})

    def write_auth_method(self, version):
        self.put("acl/auth-method/m", self.method | {"Description": str(version)})
        self.put(f"acl/binding-rule/{self.ids['rule']}", self.rule | {"Description": str(version)})

    def write_ca(self, version):
        config = {"LeafCertTTL": f"{70 + version}h"}
        self.put("connect/ca/configuration", {"Provider": "consul", "Config": config})

    def write_root(self, version):
        if version and len(self.pair.request("dc1", "GET", "connect/ca/roots")["Roots"]) == 1:
            self.put("connect/ca/rotation?step=begin")
            self.put("connect/ca/rotation?step=begin&dc=dc2")

    def write_peering(self, version):
        if version:
            self.delete("peering/east")
        else:
            self.pair.request("dc1", "POST", "peering/token", {"PeerName": "east"})


def urls_of(route, pair, peer):
    for request in requests_of(route):
        own = peer.api.address if route.path == AT_THE_PEER else pair.address("dc1")
        yield f"http://{own}/v1/{request}"
        if route.forwards and route.datacenter:
            yield f"http://{pair.address('dc2')}/v1/{request}&dc=dc1"
        if route.all_datacenters and not re.search(r"merge-central|services\?&(filter|node-meta|explain)", request):
            yield f"http://{pair.address('dc2')}/v1/{request}&dc=*"
        if "peer" in route.query:
            yield f"http://{peer.api.address}/v1/{request}&peer=dc1"


@pytest.fixture
def sites(processes):
    """The linked dc1 and dc2, and a peer of dc1."""
    pair = SitePair(processes)
    peer = processes.server("west", "-datacenter=west")
    pair.wait_until_linked()
    token = pair.request("dc1", "POST", "peering/token", {"PeerName": "west"})
    peer.api.request("POST", "/v1/peering/establish", {"PeerName": "dc1", **token}).json()
    return pair, peer


@pytest.mark.slow
@pytest.mark.long
async def test_a_changed_body_has_a_higher_index_and_wakes_a_blocking_query(sites):
    asyncio.get_running_loop().set_debug(False)  # it would take most of the time
    pair, peer = sites
    chance = random.Random(SEED)
    writes = Writes(pair, chance)
    for write in writes.kinds:
        write(0)
    routes = [one for one in all_routes() if one.method == "GET" and "index" in one.query]
    headers = {"X-Consul-Token": writes.secret}
    timeout = aiohttp.ClientTimeout()
    async with aiohttp.ClientSession(connector=aiohttp.TCPConnector(limit=0), headers=headers, timeout=timeout) as http:
        targets = [
            Target(http, route.path, url.format(**PLACEHOLDERS, **writes.ids))
            for route in routes
            if route.path not in EXCEPTIONS
            for url in urls_of(route, pair, peer)
        ]
        await eventually(lambda: pair.request("dc2", "GET", f"acl/token/{writes.ids['token']}"))
        for target in targets:
            await target.start()

        async def check_all(after, expects_changes=False):
            for target in targets:
                await eventually(target.check, what=f"seed {SEED}, after {after}")
            unchanged = {one.route for one in targets} - {one.route for one in targets if one.has_changed}
            unchanged.discard("/v1/internal/page/members")  # only agents change these
            assert not (expects_changes and unchanged), f"no write has changed {unchanged}"
            return True

        async with asyncio.TaskGroup() as group:
            watchers = [group.create_task(target.follow()) for target in targets]
            for number in range(1, ROUNDS + 1):
                for write in chance.sample(writes.kinds, len(writes.kinds)):
                    await asyncio.to_thread(write, number % 2)
                    await check_all(write.__name__)
            await eventually(lambda: check_all("all writes", expects_changes=True))
            for watcher in watchers:
                watcher.cancel()
    assert not [target.url for target in targets if target.wakeups > 4 * ROUNDS * len(writes.kinds)], "they do not wait"


class Site(ProcessCluster):
    """Three servers and a client, with ACLs. Requests use the management token."""

    def __init__(self, processes, consul_api):
        tokens = f'tokens {{ initial_management = "{MANAGEMENT}" default = "{MANAGEMENT}" }}'
        settings = (
            f'consul_api = "{consul_api}"',
            f'acl {{ enabled = true default_policy = "deny" {tokens} }}',
            "connect { enabled = true }",
            "limits { http_max_conns_per_client = 1000 }",
        )
        super().__init__(processes, ["s1", "s2", "s3"], ["c"], *(f"-hcl={one}" for one in settings))

    def request(self, at, method, path, body=None):
        reply = self.agents["c"].api.request(method, f"/v1/{path}", body, timeout_s=60)
        assert reply.status == 200, (path, reply.text)
        return json.loads(reply.body or "null")


async def read_forward(http, url, seen, *, is_blocking, outage_at=None):
    """Read `url`, and compare the response with the last one in `seen`. Only an outage excuses an error."""
    before = seen.get(url)
    age_s = time.monotonic() - outage_at if outage_at else 0
    async with http.get(url + (f"&index={before.index}&wait=100ms" if before and is_blocking else "")) as response:
        body = await response.read()
    if b"ACL not found" in body or (outage_at and response.status == 500):  # a missing ACL object has no index
        return
    assert response.status in (200, 404), (url, body)
    if body and response.content_type == "application/json":
        body = json.loads(body, object_hook=without_volatile)
    now = seen[url] = Reply(int(response.headers["X-Consul-Index"]), (response.status, body))
    assert not before or now.content == before.content or now.index > before.index, (url, before, now)
    assert "/leaf/" in url or int(response.headers["X-Consul-LastContact"]) >= age_s * 1000, url


@pytest.mark.slow
@pytest.mark.long
@pytest.mark.parametrize("consul_api", ["1.8", "1.22"])
async def test_no_route_goes_back_with_an_outdated_server_or_after_restarts(processes, consul_api):
    asyncio.get_running_loop().set_debug(False)
    site = Site(processes, consul_api)
    site.start()
    site.wait_until_healthy(60)
    api = site.agents["c"].api
    writes = Writes(site, random.Random(SEED))
    kinds = [write for write in writes.kinds if write not in (writes.write_root, writes.write_override)]
    for write in kinds:
        write(0)
    snapshot = api.get("/v1/snapshot", timeout_s=60).body
    urls = [
        f"http://{api.address}/v1/{request}&stale".format(**PLACEHOLDERS, **writes.ids)
        for route in all_routes()
        if route.method == "GET" and "index" in route.query and route.path != "/v1/event/list"
        for request in requests_of(route)
    ]
    seen = {}

    async def read_all(**options):
        async with aiohttp.ClientSession(connector=aiohttp.TCPConnector(limit=0)) as http:
            await asyncio.gather(*(read_forward(http, url, seen, **options) for url in urls))

    await read_all(is_blocking=False)
    outdated = site.others(site.leading())[0]
    outdated.process.kill_tree()
    for write in writes.chance.sample(kinds, len(kinds)):
        write(1)
    await read_all(is_blocking=False)
    for server in site.others(outdated):
        server.process.kill_tree()
    outage_at = time.monotonic()
    site.start(outdated.name)
    await eventually(lambda: "has older data" in site.agents["c"].process.log, 60)
    await read_all(is_blocking=False, outage_at=outage_at)
    await read_all(is_blocking=True, outage_at=outage_at)

    site.agents["c"].process.kill_tree()
    site.start("c")
    for line in ("connected to a server", "agent is running"):
        await eventually(lambda line=line: line in site.agents["c"].process.log, 60)
    await read_all(is_blocking=True, outage_at=outage_at)

    site.start(*(server.name for server in site.others(outdated)))
    site.wait_until_healthy(60)
    await eventually(lambda: api.get("/v1/agent/connect/ca/leaf/web", timeout_s=60).status == 200, 60)
    await read_all(is_blocking=True)
    api.done("/v1/snapshot?force", snapshot)
    await read_all(is_blocking=True)
