"""Fills real nodes of a release, and kills them. `archive.py` lists the scenes."""

import shutil
from contextlib import suppress
from functools import partial
from typing import Any

from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

from rostra.runtime.tls.secret import generate_secret
from tests.stored.archive import (
    ACL_LEVEL,
    ATTACHMENT_LEVEL,
    EXPECTED_STATUSES_LEVEL,
    EXPECTING_CHECK,
    HOSTS,
    LINK_LEVEL,
    OFFLINE_HTTP_LEVEL,
    OFFLINE_LEVEL,
    ROUTE_DEFAULTS_LEVEL,
    SEALED_LEVEL,
    THREE,
    Archive,
    Node,
    unpack,
)
from tests.stored.making.inside import SEAL_SIGNAL
from tests.stored.making.release import Release
from tests.stored.replay import raft_log
from tests.stored.responses import call, read_all, status_of
from tests.support.hosts.rebuild import secrets_in
from tests.support.processes import Agent, eventually, freeze, send

#: Reads of what every release stores, of what releases with ACLs store, and of an agent's own registrations.
COMMON_READS = (
    "kv/?recurse",
    "catalog/service/external",
    "health/checks/external",
    "session/list",
    "connect/intentions",
    "connect/ca/roots",
    "connect/ca/configuration",
    "operator/autopilot/configuration",
)
SECURED_READS = (
    "acl/tokens",
    "acl/policies",
    "acl/policy/name/readers",
    "acl/roles",
    "acl/auth-methods",
    "acl/binding-rules",
    "config/service-defaults",
    "config/service-resolver",
    "query",
)
LOCAL_READS = ("agent/services", "agent/checks")

_ATTACH = """
import dataclasses, json, sys
from rostra.agent.migration.attachment import Attachment
attachment = Attachment("http://127.0.1.9:8500", "host-token", service_tokens={"web": "a"})
print(json.dumps(dataclasses.asdict(attachment)))
"""


class MainSite:
    """The scenes `killed`, `compacted` and `secondary`. `facts` collects what goes into the manifest."""

    def __init__(self, release: Release, archive: Archive) -> None:
        self._release = release
        self._archive = archive
        self._level = archive.level
        self._secret = generate_secret()
        self._token = ""
        self._join_token = ""
        self.facts: dict[str, Any] = {}

    def make(self) -> None:
        release = self._release
        node = self._set_up_server()
        server = self._start(node)
        self._fill(server)
        if self._level >= ACL_LEVEL:
            self._fill_secured(server)
            (self._archive.directory / "saved.snap").write_bytes(self._get(server, "snapshot"))
        self.facts["killed"] = self._read(server)
        release.kill(server, self._archive.node("killed", "s1"))

        server = self._start(node)
        client_node = self._set_up_client()
        client = self._start(client_node)
        self._register(client)
        secondary = self._link(server) if self._level >= LINK_LEVEL else None
        self._compact(server)
        self._put(server, "kv/app/after-the-snapshot", b"later")
        call(server, "DELETE", "kv/app/deleted", token=self._token)
        self._use_offline_data(client)
        self.facts["compacted"] = self._read(server)
        self.facts["local"] = read_all(client, LOCAL_READS, self._token)
        if self._level >= ACL_LEVEL:
            server.said("audit", "export", f"-token={self._token}", str(self._archive.directory / "audit.jsonl"))
        if secondary:
            release.kill(secondary, self._archive.node("secondary", "s2"))
        client.process.stop()  # this writes all of the offline state
        release.kill(server, self._archive.node("compacted", "s1"))
        shutil.copytree(
            client_node.directory,
            self._archive.node("compacted", "c1").directory,
            ignore=shutil.ignore_patterns("*.sock"),
        )
        self._read_offline(client_node)
        if self._level >= ATTACHMENT_LEVEL:
            (self._archive.directory / "consul-agent.json").write_text(release.python(_ATTACH))

    def _set_up_server(self) -> Node:
        if self._level < ACL_LEVEL:
            return self._release.configure("s1", **_plain("s1", self._secret), server=True, bootstrap_expect=1)
        sealing = {"acl": {"token_secrets": "sealed"}} if self._level >= SEALED_LEVEL else {}
        node = self._release.configure("s1", **sealing)
        self._token, self._join_token = secrets_in(self._release.init(node))
        self.facts["management"] = self._token
        return node

    def _set_up_client(self) -> Node:
        if self._level < ACL_LEVEL:
            return self._release.configure("c1", **_plain("c1", self._secret), retry_join=[HOSTS["s1"]])
        offline: dict[str, Any] = {"dns": True, "mesh": True}
        if self._level >= OFFLINE_HTTP_LEVEL:
            offline |= {"http": True, "key_prefixes": ["app/"]}
        settings = {"offline_start": offline} if self._level >= OFFLINE_LEVEL else {}
        node = self._release.configure("c1", acl={"enable_token_persistence": True}, **settings)
        self._release.init(node, f"-join={self._join_token}")
        return node

    def _start(self, node: Node) -> Agent:
        agent = self._release.start(node)
        eventually(
            f"{node.name} is registered", lambda: call(agent, "GET", f"health/node/{node.name}", None, self._token)
        )
        _wait_for_level(agent, self._level, self._token)
        return agent

    def _get(self, agent: Agent, path: str) -> bytes:
        answer = agent.api.get(f"/v1/{path}?token={self._token}")
        assert answer.status == 200, answer.text
        return answer.body

    def _put(self, agent: Agent, path: str, body: Any = None) -> Any:
        return call(agent, "PUT", path, body, self._token)

    def _read(self, server: Agent) -> dict[str, Any]:
        responses = read_all(server, COMMON_READS + (SECURED_READS if self._level >= ACL_LEVEL else ()), self._token)
        assert all(responses.values()), responses
        return responses

    def _fill(self, server: Agent) -> None:
        """Write one of each kind of object that every release stores."""
        put = partial(self._put, server)
        put("kv/app/binary?flags=42", bytes(range(256)))
        put("kv/app/deleted", b"soon")
        put("kv/secret/password", "pässword".encode())
        service = {"Service": "external", "Port": 443, "Tags": ["v1"], "Meta": {"team": "a"}}
        check = {"CheckID": "up", "Name": "up", "Status": "passing", "ServiceID": "external"}
        put("catalog/register", {"Node": "elsewhere", "Address": "192.0.2.7", "Service": service, "Check": check})
        session = put("session/create", {"Node": "elsewhere", "NodeChecks": ["up"], "Name": "holder"})
        assert put(f"kv/app/lock?acquire={session['ID']}", b"held") is True
        for source, action in (("web", "allow"), ("*", "deny")):
            intention = {"SourceName": source, "DestinationName": "api", "Action": action}
            call(server, "POST", "connect/intentions", intention, self._token)

    def _fill_secured(self, server: Agent) -> None:
        """Write ACL objects, configuration entries and a rotated mesh CA."""
        put = partial(self._put, server)
        put("acl/policy", {"Name": "readers", "Rules": 'key_prefix "app/" { policy = "read" }'})
        put("acl/role", {"Name": "reading", "Policies": [{"Name": "readers"}]})
        reader = put("acl/token", {"Description": "reader", "Roles": [{"Name": "reading"}]})
        revoked = put("acl/token", {"Description": "revoked", "Roles": [{"Name": "reading"}]})
        call(server, "DELETE", f"acl/token/{revoked['AccessorID']}", token=self._token)
        self.facts |= {"reader": reader["SecretID"], "revoked": revoked["SecretID"]}
        key = ec.generate_private_key(ec.SECP256R1()).public_key()
        pem = key.public_bytes(Encoding.PEM, PublicFormat.SubjectPublicKeyInfo).decode()
        method = {"JWTValidationPubKeys": [pem], "JWTSupportedAlgs": ["ES256"], "ClaimMappings": {"sub": "name"}}
        put("acl/auth-method", {"Name": "jobs", "Type": "jwt", "Config": method})
        put("acl/binding-rule", {"AuthMethod": "jobs", "BindType": "role", "BindName": "reading"})
        put("config", {"Kind": "service-defaults", "Name": "external", "Protocol": "http"})
        put("config", {"Kind": "service-resolver", "Name": "external", "ConnectTimeout": "7s"})
        if self._level >= ROUTE_DEFAULTS_LEVEL:
            put("config", {"Kind": "service-defaults", "Name": "slow", "RouteDefaults": {"RequestTimeout": "90s"}})
            filters = {"ClientNetworks": {"Allow": ["192.0.2.0/24"]}, "MaxRequestBytes": 1000}
            rule = {"Filters": filters, "ResponseFilters": {"Compress": True}, "Services": [{"Name": "external"}]}
            put("config", {"Kind": "http-route", "Name": "shop", "Parents": [{"Name": "edge"}], "Rules": [rule]})
        call(server, "POST", "query", {"Name": "nearest", "Service": {"Service": "external"}}, self._token)
        server.said("connect", "ca", "rotate", f"-token={self._token}")

    def _register(self, client: Agent) -> None:
        """Make the client store services, checks, sidecars, maintenance mode and a token."""
        put = partial(self._put, client)
        upstream = {"DestinationName": "api", "LocalBindAddress": client.host, "LocalBindPort": 9191}
        for name, port, proxy in (("api", 9090, {}), ("web", 9080, {"Upstreams": [upstream]})):
            check = {"CheckID": f"{name}-proxy", "Name": "proxy", "TTL": "87600h", "Status": "passing"}
            sidecar = {"Checks": [check], "Proxy": {"LocalServiceAddress": client.host, **proxy}}
            put("agent/service/register", {"Name": name, "Port": port, "Connect": {"SidecarService": sidecar}})
        put("agent/service/register", {"Name": "db", "Port": 5432, "Tags": ["main"], "Meta": {"team": "a"}})
        put("agent/check/register", {"ID": "db-ttl", "Name": "ttl", "ServiceID": "db", "TTL": "87600h"})
        put("agent/check/update/db-ttl", {"Status": "warning", "Output": "replication lags"})
        if self._level >= EXPECTED_STATUSES_LEVEL:
            probe = {"HTTP": f"http://{client.host}:8500/v1/nothing", "Interval": "1s", "ExpectedStatuses": [404]}
            put("agent/check/register", {"Name": EXPECTING_CHECK, "ServiceID": "db", **probe})
        put("agent/service/maintenance/db?enable=true&reason=vacuum")
        reserved = {"ID": "_service_maintenance:other", "Name": "reserved", "TTL": "87600h", "Status": "passing"}
        with suppress(AssertionError):  # only the first releases accept a reserved ID
            put("agent/check/register", reserved)
        if self._level >= ACL_LEVEL:
            rules = 'node_prefix "" { policy = "read" } service_prefix "" { policy = "read" }'
            put("acl/policy", {"Name": "dns", "Rules": rules})
            token = put("acl/token", {"Description": "default", "Policies": [{"Name": "dns"}]})
            put("agent/token/default", {"Token": token["SecretID"]})
        eventually("the catalog has api", lambda: call(client, "GET", "health/connect/api?passing", token=self._token))

    def _link(self, server: Agent) -> Agent:
        token = call(server, "POST", "link/token", {"Name": "dc2"}, self._token)["Token"]
        node = self._release.configure(
            "s2",
            **_plain("s2", generate_secret()),
            server=True,
            bootstrap_expect=1,
            datacenter="dc2",
            primary_datacenter="dc1",
            link_token=token,
            acl={"enabled": True, "default_policy": "deny", "tokens": {"agent": self._token}},
        )
        secondary = self._start(node)
        self._put(secondary, "kv/of-dc2", b"own")
        eventually("the copy", lambda: call(secondary, "GET", "config/service-resolver?stale", token=self._token), 30)
        return secondary

    def _compact(self, server: Agent) -> None:
        """Take a Raft snapshot. With an audit log, first fill the journal's segment, so that it is archived there."""
        has_audit = self._level >= ACL_LEVEL
        while has_audit and len(list(server.data_dir.glob("server/*/journal-*"))) < 2:
            self._put(server, "kv/filler", bytes(400_000))
        if has_audit:  # compaction must end in the new segment
            self._put(server, "kv/filler", bytes(400_000))
        call(server, "DELETE", "kv/filler", token=self._token)
        self._release.compact(server)
        if has_audit:
            eventually("the segment is archived", lambda: list(server.data_dir.glob("server/audit/journal-*")))
            send(server.server_pid(), SEAL_SIGNAL)
            eventually("the segment is signed", (server.data_dir / "server/audit/chain").read_text)

    def _use_offline_data(self, client: Agent) -> None:
        """Use the names, keys and tokens that the client is to store."""
        eventually("DNS has the service", lambda: client.dig("external.service.consul"))
        if self._level >= OFFLINE_HTTP_LEVEL:
            call(client, "GET", "kv/app/binary", token=self.facts["reader"])
        if self._level >= OFFLINE_LEVEL:
            files = ["dns", "permissions", "endpoints", *(["keys"] if self._level >= OFFLINE_HTTP_LEVEL else [])]
            eventually("the offline state", lambda: all((client.data_dir / "offline" / n).exists() for n in files), 30)

    def _read_offline(self, node: Node) -> None:
        """Record what the client answers when it starts without servers."""
        if self._level < OFFLINE_LEVEL:
            return
        client = self._release.start(node)
        self.facts["offline_dns"] = eventually("stored DNS", lambda: client.dig("external.service.consul"))
        if self._level >= OFFLINE_HTTP_LEVEL:
            eventually("stored keys", lambda: status_of(client, "kv/app/binary", self.facts["reader"]) == 200)
            self.facts["offline_http"] = read_all(client, ["kv/app/binary"], self.facts["reader"])
        client.process.kill_tree()


def make_tail(release: Release, archive: Archive) -> dict[str, Any]:
    """Kill three servers while only the leader has its last entry. Two have snapshots, at different indexes."""
    secret = generate_secret()
    shared = {"server": True, "bootstrap_expect": 3, "datacenter": "dc3", "retry_join": [HOSTS[n] for n in THREE]}
    agents = [release.start(release.configure(name, **_plain(name, secret), **shared)) for name in THREE]
    for agent in agents:
        eventually(f"{agent.name} is registered", agent.is_registered, 30)
    _wait_for_level(agents[0], archive.level)
    for number, agent in enumerate(agents):
        eventually("a write", partial(agent.api.write_key, f"committed/{number}", agent.name))
        eventually("it has applied the write", partial(call, agent, "GET", f"kv/committed/{number}?stale"))
        if number:
            release.compact(agent)
    eventually("a write", partial(agents[0].api.write_key, "committed/last", "all"))
    keys = agents[0].api.keys("")
    for agent in agents:
        eventually("all have applied it", lambda a=agent: a.api.keys("", "&stale") == keys)
    address = call(agents[0], "GET", "status/leader")
    leader = next(agent for agent in agents if address.startswith(f"{agent.host}:"))
    followers = [agent for agent in agents if agent is not leader]
    for pid in [agent.server_pid() for agent in followers]:
        freeze(pid)
    with suppress(TimeoutError):
        leader.api.put("/v1/kv/uncommitted", b"tail", timeout_s=0.5)
    for agent in (leader, *followers):
        node = archive.node("tail", agent.name)
        release.kill(agent, node, with_state=agent is leader)
        has_tail = any(b"uncommitted" in entry for entry in raft_log(node).entries)
        assert has_tail == (agent is leader), f"{agent.name} has the wrong last entry: run this again"
    return {"leader": leader.name, "keys": keys}


def make_upgraded(release: Release, archive: Archive) -> None:
    """Start the previous archive's independent site with this release, and add to its journal."""
    node = Node(release.directory / "u1")
    if archive.level == 1:
        settings = {"server": True, "bootstrap_expect": 1, "datacenter": "dc4", "primary_datacenter": "dc1"}
        release.configure("u1", **_plain("u1", generate_secret()), **settings)
    else:
        previous = unpack(archive.level - 1, release.processes.directory / "previous").node("upgraded", "u1")
        previous.state_file.unlink()
        shutil.copytree(previous.directory, node.directory)
    server = release.start(node)
    eventually("u1 is registered", server.is_registered, 30)
    _wait_for_level(server, archive.level)
    eventually("its certificate", (node.data / "tls/issued.pem").exists)
    name = f"level-{archive.level}"
    service = {"Service": name, "Port": 80}
    call(server, "PUT", "catalog/register", {"Node": "elsewhere", "Address": "192.0.2.7", "Service": service})
    call(server, "POST", "connect/intentions", {"SourceName": name, "DestinationName": "api", "Action": "deny"})
    for key in (f"held/{name}", f"lost/{name}"):
        session = call(server, "PUT", "session/create", {"Node": "elsewhere", "NodeChecks": [], "Name": name})["ID"]
        assert call(server, "PUT", f"kv/{key}?acquire={session}", name.encode()) is True
    call(server, "PUT", f"session/destroy/{session}")
    if archive.level >= ACL_LEVEL:
        server.said("snapshot", "save", str(archive.directory / "sealed.snap"))
    release.kill(server, archive.node("upgraded", "u1"))


def _plain(name: str, secret: str) -> dict[str, Any]:
    """Return the settings of a node that joins with a shared secret."""
    return {"node_name": name, "bind_addr": HOSTS[name], "encrypt": secret, "retry_interval": "1s"}


def _wait_for_level(agent: Agent, level: int, token: str = "") -> None:
    if level >= ACL_LEVEL:  # earlier clusters have no level
        eventually("the level", lambda: call(agent, "GET", "operator/features", token=token)["Level"] == level, 30)
    eventually("the mesh CA", lambda: call(agent, "GET", "connect/ca/roots", token=token)["Roots"], 30)
