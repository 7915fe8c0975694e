"""Hypothesis strategies for commands and for sequences of them."""

from hypothesis import strategies as st

from rostra.server.state.discovery.catalog import Deregister, Register
from rostra.server.state.key_value.kv import DeleteKey, DeleteTree, SetKey
from rostra.server.state.key_value.session import CreateSession, DestroySession, ExpireSession, RenewSessions
from rostra.server.state.key_value.txn import LookAtKey, LookAtTree, transact
from rostra.server.state.membership.cluster import BindNode, RaiseLevel, ReapTombstones, SetMemberStatus
from rostra.server.state.mesh.intention import DeleteIntention, SetIntention
from rostra.wire.feature_level import LEVEL

KEYS = ("a", "a/", "a/b", "a/b/c", "a/bc", "ab", "b/x")
PREFIXES = ("", "a", "a/", "a/b", "a/b/", "z")
SESSIONS = ("s1", "s2", "s3")
NODES = ("n1", "N1", "n2")
SERVICES = ("web", "WEB", "db")
IDS = ("", "aaaaaaaa-0000-0000-0000-000000000001", "aaaaaaaa-0000-0000-0000-000000000002")

keys = st.sampled_from(KEYS)
sessions = st.sampled_from(SESSIONS)
nodes = st.sampled_from(NODES)
values = st.sampled_from((b"", b"1", b"2"))
small = st.integers(0, 14)
statuses = st.sampled_from(("passing", "warning", "critical", ""))
check_ids = st.sampled_from(("serfHealth", "c1", "C1", "c2"))
service_ids = st.sampled_from(("", "i1", "I1", "i2"))

changes = st.one_of(
    st.builds(SetKey, keys, values, st.sampled_from((0, 1))),
    st.builds(SetKey, keys, values, cas=small),
    st.builds(SetKey, keys, values, acquire=sessions),
    st.builds(SetKey, keys, values, release=sessions),
    st.builds(DeleteKey, keys),
    st.builds(DeleteKey, keys, small),
    st.builds(DeleteTree, st.sampled_from(PREFIXES)),
    st.builds(
        lambda n, c, s: Register(n, "1.1.1.1", checks=({"id": c, "status": s},)),
        nodes,
        st.sampled_from(("c1", "C1")),
        statuses,
    ),
    st.builds(Deregister, nodes),
    st.builds(Deregister, nodes, check_id=st.sampled_from(("c1", "C1"))),
)
looks = st.one_of(
    st.builds(LookAtKey, keys),
    st.builds(LookAtKey, keys, index=small),
    st.builds(LookAtKey, keys, session=st.sampled_from(("", *SESSIONS))),
    st.builds(LookAtKey, keys, is_absent=st.just(True)),
    st.builds(LookAtTree, st.sampled_from(PREFIXES)),
)
#: As lists of their parts, which the model reads.
transactions = st.lists(changes | looks, min_size=1, max_size=5)
kv_commands = st.one_of(
    changes,
    transactions,
    st.builds(
        CreateSession,
        sessions,
        nodes,
        behavior=st.sampled_from(("release", "delete")),
        node_checks=st.sampled_from(((), ("c1",), ("C1",))),
    ),
    st.builds(DestroySession, sessions),
    st.builds(ExpireSession, sessions, small),
    st.builds(RenewSessions, st.tuples(sessions)),
)


def _service(service_id, name, tags, port, mesh):
    service = {"id": service_id, "name": name, "tags": tags, "port": port}
    if mesh == "proxy":
        service |= {"kind": "connect-proxy", "port": 9, "proxy": {"destination_service_name": "web"}}
    return {**service, "native": mesh == "native"}


services = st.builds(
    _service,
    service_ids,
    st.sampled_from(SERVICES),
    st.sampled_from(((), ("a",), ("b", "a"))),
    st.sampled_from((0, 80)),
    st.sampled_from(("", "", "native", "proxy")),
)
checks = st.builds(
    lambda i, s, o: {"id": i, "status": s, "service_id": o},
    check_ids,
    statuses,
    st.sampled_from(("", "", "i1", "I1", "web")),
)
catalog_commands = st.one_of(
    st.builds(
        Register,
        nodes,
        st.sampled_from(("1.1.1.1", "1.1.1.2")),
        st.sampled_from(IDS),
        service=st.none() | services,
        checks=st.lists(checks, max_size=2).map(tuple),
    ),
    st.builds(Deregister, nodes),
    st.builds(Deregister, nodes, service_id=st.sampled_from(("i1", "I1", "i2", "web"))),
    st.builds(Deregister, nodes, check_id=check_ids),
)
names = st.sampled_from(("web", "db", "DB", "*"))
other_commands = st.one_of(
    st.builds(SetIntention, names, names, st.sampled_from(("allow", "deny")), id=st.sampled_from(("", "x", "y"))),
    st.builds(DeleteIntention, names, names),
    st.builds(BindNode, nodes, st.sampled_from(("k1", "k2")), st.just("client"), st.just("1.1.1.1")),
    st.builds(SetMemberStatus, nodes, st.sampled_from(("alive", "failed"))),
    st.builds(ReapTombstones, st.sampled_from(("kv", "services", "nodes", "sessions", "intentions")), small),
)
all_commands = st.one_of(kv_commands, catalog_commands, catalog_commands, other_commands)

#: What histories begin with, so that short ones get somewhere.
PRELUDE = [
    Register("n1", "1.1.1.1", checks=({"id": "c1", "status": "passing"},)),
    CreateSession("s1", "n1", behavior="delete", node_checks=("c1",)),
    Register("n2", "1.1.1.2", checks=({"id": "c1", "status": "passing"},)),
    CreateSession("s2", "n2", node_checks=()),
    SetKey("a/b", b"1", acquire="s1"),
    SetKey("a/bc", b"1", acquire="s2"),
]
FURNITURE = [
    RaiseLevel(LEVEL),
    *PRELUDE,
    Register("n1", "1.1.1.1", service=_service("i1", "web", ("a",), 80, "native"), checks=({"id": "c2"},)),
    Register("n2", "1.1.1.2", service=_service("i1", "db", ("a",), 80, "proxy")),
]


def histories(commands, prelude):
    return st.lists(commands, min_size=1, max_size=25).map(lambda drawn: prelude + drawn)


def as_command(drawn):
    return transact(drawn) if isinstance(drawn, list) else drawn
