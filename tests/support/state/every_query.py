"""Instances of every query, and commands that change the result of each. A new query takes part by itself."""

from itertools import product

from msgspec import structs

from rostra.server.state.commands import QUERIES
from rostra.server.state.discovery.catalog import Deregister, Register
from rostra.server.state.discovery.coordinate import UpdateCoordinates
from rostra.server.state.federation.imported import ClaimImports, SetImportStatus, StoreImports
from rostra.server.state.federation.link import ACTIVE, SetLink
from rostra.server.state.federation.link_peering import EstablishPeering
from rostra.server.state.federation.site_trust import SetSiteTrust
from rostra.server.state.history.commands import BeginHistory, EnableHistory
from rostra.server.state.key_value.kv import DeleteKey, SetKey
from rostra.server.state.membership.cluster import Bootstrap, RaiseLevel
from rostra.server.state.mesh.config_entry import ChangeEntries
from rostra.wire.transport.frames import pack
from tests.support.state.samples import NODE_ID, SAMPLES

#: The values of a query's fields, by name. A field without any keeps its default.
_VALUES = {
    "key": ("a/b", "b/x"),
    "prefix": ("", "a/", "a/b"),
    "separator": ("", "/"),
    "node_meta": ((), (("rack", "7"),)),
    "address": ("", "1.1.1.1"),
    "with_tags": (True, False),
    "only_tags": (True, False),
    "with_peers": (True, False),
    "connect": (True, False),
    "is_ingress": (True, False),
    "is_preview": (True, False),
    "targets": (True, False),
    "name": ("web", "n1"),
    "node": ("n1", "n2"),
    "status": ("", "passing", "critical"),
    "id": ("", "s1"),
    "source": ("", "web"),
    "destination": ("web", "db"),
    "service": ("web", "db"),
    "gateway": ("edge",),
    "linked_to": ("", NODE_ID),
    "site": ("east",),
    "peer": ("east",),
    "at_index": (1 << 20,),
}
_KINDS = ("service-defaults", "service-resolver", "service-intentions", "ingress-gateway")
#: Values that differ from those above, by the kind of query or its family.
_OWN_VALUES = {
    "config.list": {"of_kind": _KINDS, "name": ("", "web")},
    "history": {"of_kind": ("kv",), "name": ("a/", "a/b"), "source": ("",), "is_prefix": (True, False)},
    "imports.services": {"site": ("", "east"), "service": ("", "web")},
    "peer-intention.list": {"destination": ("", "db")},
}


def _instances(cls):
    values = _VALUES | _OWN_VALUES.get(cls.kind.partition(".")[0], {}) | _OWN_VALUES.get(cls.kind, {})
    names = [field.name for field in structs.fields(cls) if field.required or field.name in values]
    return [cls(**dict(zip(names, chosen))) for chosen in product(*(values[name] for name in names))]


EVERY_QUERY = [query for cls in QUERIES for query in _instances(cls)]


def _imported(part, name, node, status="passing"):
    service = {"node": node, "id": name, "name": name, "tags": (status,)}
    data = pack(({"name": node, "id": "", "address": "192.0.2.1", "datacenter": "dc1"}, service, status, False))
    return part, "" if part == "gateways" else name, node, name, data, 1


_IMPORTS = [
    *(_imported(part, name, "n1") for part in ("service", "connect", "gateways") for name in ("web", "db")),
    _imported("service", "web", "n1", "critical"),
    _imported("service", "web", "n2"),
    ("chain", "web", "service-resolver", "web", pack({"Kind": "service-resolver", "Name": "web"}), 1),
    ("state", "web", "", "", pack(("web", "imported", True)), 1),
]
_ENTRIES = [
    {"Kind": "service-defaults", "Name": "web", "Protocol": "tcp"},
    {"Kind": "service-defaults", "Name": "db", "Protocol": "tcp"},
    {"Kind": "service-resolver", "Name": "web", "Redirect": {"Service": "db"}},
    {"Kind": "ingress-gateway", "Name": "edge", "Listeners": [{"Port": 80, "Services": [{"Name": "web"}]}]},
    {"Kind": "terminating-gateway", "Name": "exit", "Services": [{"Name": "db"}]},
    {"Kind": "exported-services", "Name": "default", "Services": [{"Name": "web", "Consumers": [{"Peer": "east"}]}]},
    {"Kind": "exported-services", "Name": "default", "Services": [{"Name": "*", "Consumers": [{"Peer": "east"}]}]},
]
_GATEWAYS = {"edge": "ingress-gateway", "exit": "terminating-gateway", "border": "mesh-gateway"}

#: In an order in which most have an effect.
EVERY_CHANGE = [
    BeginHistory(),
    EnableHistory(""),
    *(SetKey(key, value) for key in ("a/b", "a/b/c", "b/x") for value in (b"1", b"2")),
    DeleteKey("a/b/c"),
    EstablishPeering("east", "id", {}, {"cluster_id": "two", "peer_datacenter": "dc1"}, "its id"),
    SetLink("dc9", {"state": ACTIVE, "cluster_id": "three"}),
    SetSiteTrust("east", "two", "east.consul", ("ROOT",), "dc1"),
    UpdateCoordinates((("n1", (0.01, *7 * (0.0,)), 1.5, -0.0001, 1e-05),)),
    ClaimImports("east", "stream"),
    SetImportStatus("east", True, 1000),
    *(StoreImports("east", "stream", (row,)) for row in _IMPORTS),
    *(
        Register("n1", "1.1.1.1", service={"name": name, "kind": kind, "port": 80, "address": "1.1.1.9"})
        for name, kind in _GATEWAYS.items()
    ),
    *(ChangeEntries((entry,)) for entry in _ENTRIES),
    *(Register(node, "1.1.1.1", node_meta={"rack": rack}) for node in ("n1", "n2") for rack in "87"),
    *(StoreImports("east", "stream", (), (row[:4],)) for row in _IMPORTS),
    *(Deregister("n1", name) for name in _GATEWAYS),
    *(ChangeEntries((), (f"{entry['Kind']}/{entry['Name']}",)) for entry in _ENTRIES),
    *(command for command in SAMPLES.values() if not isinstance(command, Bootstrap | RaiseLevel | StoreImports)),
]
