"""The data set: `size` objects of every kind that users can multiply, and single objects with `size` dependents."""

import uuid
from unittest import mock

import msgpack

from rostra.server.state.access.acl import AddTokenKey, SetPolicy, SetRole, SetToken
from rostra.server.state.access.auth_method import SetBinding, SetMethod
from rostra.server.state.discovery.catalog import Register
from rostra.server.state.discovery.coordinate import UpdateCoordinates
from rostra.server.state.discovery.prepared_query import SetQuery
from rostra.server.state.federation.imported import ClaimImports, StoreImports
from rostra.server.state.federation.link_peering import EstablishPeering
from rostra.server.state.history.commands import EnableHistory
from rostra.server.state.key_value.kv import SetKey
from rostra.server.state.key_value.session import CreateSession
from rostra.server.state.membership.cluster import BindNode
from rostra.server.state.membership.revoked import RevokeKey
from rostra.server.state.mesh.authority import ReportBundles
from rostra.server.state.mesh.config_entry import ChangeEntries
from rostra.server.state.mesh.intention import SetIntention
from tests.support.entries import encode_entry
from tests.support.ports import kept_port

ADDRESS = "127.0.0.1"
PEER = "other"


def id_of(number):
    return str(uuid.UUID(int=1000 + number))


#: The ID of the first object of each kind. All tokens and roles link to the first policy.
FIRST = id_of(0)


def commands(size):
    for part in (_catalog, _keys, _acls, _mesh, _imports):
        yield from part(size)


def load(apply, cluster_id, commands, at_ms=0):
    """Apply commands without the Raft log and without pauses, which is several times faster."""
    with mock.patch("rostra.server.state.engine.pacing.STEP_WORK", 1 << 30):
        for command in commands:
            entries = [encode_entry(command, cluster_id=cluster_id, at_ms=at_ms)]
            while not (results := apply(entries)):
                pass
            assert results[0][0] == "ok", (command, results)


def instance(node, service, status="passing", **fields):
    check = {"id": service, "name": service, "status": status, "service_id": service}
    registered = {"id": service, "name": service, "port": 80, "tags": ("v1",), "native": True}
    return Register(node, ADDRESS, service=registered, checks=(check,), **fields)


def node_check(node, status):
    return Register(node, ADDRESS, checks=({"id": "alive", "name": "alive", "status": status},))


def entry(kind, name, **fields):
    return ChangeEntries(({"Kind": kind, "Name": name, **fields},))


def _catalog(size):
    """The service `web` runs on many nodes, and the node `hub` has many services and sessions."""
    closed_port = kept_port()
    yield node_check("hub", "passing")
    for n in range(size):
        yield BindNode(f"node-{n}", f"{n:064x}", "client", ADDRESS, id_of(n), serf_port=closed_port)
        yield ReportBundles(f"node-{n}", 1, ())
        yield RevokeKey(f"lost-{n}", f"f{n:063x}")
        yield instance(f"node-{n}", "web", node_meta={"rack": "r1" if n else "r0"})
        yield UpdateCoordinates(((f"node-{n}", (n / 1e4, *7 * (0.0,)), 1.5, 0.0, 1e-5),))
        yield instance("hub", f"svc-{n}", "warning")
        yield CreateSession(id_of(n), "hub", node_checks=("alive",))
        yield SetQuery(id_of(n), {"name": f"query-{n}", "service": "web", "near": "node-0" if n else ""})


def _keys(size):
    yield EnableHistory("app/tree/")
    for n in range(size):
        yield SetKey(f"app/locks/{n}", b"", acquire=id_of(n))
        yield SetKey(f"app/tree/{n}/key", b"old")
    for n in range(size):
        yield SetKey(f"app/tree/{n}/key", b"new")


def _acls(size):
    yield AddTokenKey("key", "sealed")
    for n in range(size):
        one = id_of(n)
        yield SetPolicy(one, {"name": f"policy-{n}", "rules": 'service "web" { policy = "read" }'})
        yield SetRole(one, {"name": f"role-{n}", "policies": (FIRST,)})
        yield SetMethod(f"method-{n}", {"type": "jwt", "config": {}})
        yield SetBinding(one, {"method": "method-0", "bind_type": "role", "bind_name": "role-0"})
        token = {"hash": f"{n:064x}", "policies": (FIRST,), "roles": (FIRST,), "method": "method-0"}
        yield SetToken(one, token, sealed="key:sealed")


def _mesh(size):
    """Every service routes to `web`, has intentions to and from it, and is behind both gateways."""
    yield entry("proxy-defaults", "global", Config={"protocol": "http"})
    yield entry("service-resolver", "web")
    for n in range(size):
        yield SetIntention(f"svc-{n}", "web", "allow", id=id_of(n))
        yield SetIntention("web", f"svc-{n}", "allow")
        yield entry("service-router", f"svc-{n}", Routes=({"Destination": {"Service": "web"}},))
    everything = ({"Name": "*"},)
    yield entry("terminating-gateway", "egress", Services=everything)
    yield entry("ingress-gateway", "ingress", Listeners=({"Port": 80, "Protocol": "http", "Services": everything},))
    yield entry("exported-services", "default", Services=({"Name": "*", "Consumers": ({"Peer": PEER},)},))
    for name, kind in (("egress", "terminating-gateway"), ("ingress", "ingress-gateway")):
        yield Register("edge", ADDRESS, service={"id": name, "name": name, "kind": kind, "port": 80})


def _imports(size):
    yield EstablishPeering(PEER, FIRST, {}, {"cluster_id": PEER, "peer_datacenter": "dc1"}, FIRST)
    yield ClaimImports(PEER, "stream")
    for n in range(size):
        for node, name in ((f"node-{n}", "web"), ("hub", f"svc-{n}")):
            node_fields = {"name": node, "id": "", "address": ADDRESS, "datacenter": "dc1"}
            found = msgpack.packb((node_fields, {"node": node, "id": name, "name": name}, "passing", False))
            state = msgpack.packb((name, "imported", True))
            rows = (("service", name, node, name, found, 0), ("state", name, "", "", state, 0))
            yield StoreImports(PEER, "stream", rows)
