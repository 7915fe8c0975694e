"""The cluster CA, which issues node certificates, and the steps of its rotation.

A rotation has three steps, which `server/ca/cluster_ca_rotation.py` drives. First, the new CA's certificate is
distributed. Second, once every node trusts the new CA, that CA issues each node a new certificate. Third, once all
nodes present their new certificates, the previous CA is no longer trusted. A node that was offline throughout must join
again.

Nodes also trust a CA that is derived from the shared `encrypt` secret, until an operator disables it with
`TrustSecret`.
"""

import base64
import hashlib
from collections.abc import Iterable
from typing import ClassVar, NamedTuple

from msgspec import Struct

from rostra.server.state.engine.effects import TrustChanged
from rostra.server.state.engine.lookups import Lookups
from rostra.server.state.engine.pacing import paced
from rostra.server.state.engine.resource import Resource, Table
from rostra.server.state.engine.rows import MemberRow
from rostra.server.state.engine.transaction import PublicQuery, ServerCommand, Tx, UnfilteredQuery, View
from rostra.server.state.membership.cluster import CLUSTER_CA_KEY, FORMER_CA_KEY, NEXT_CA_KEY
from rostra.wire.errors import Conflict

WATCH_KEY = "table:cluster-ca"


class ClusterCaRow(NamedTuple):
    """The state of a cluster CA rotation.

    `next_pem` is the new CA while it is trusted but does not issue certificates yet. `former_pem` is the previous CA
    while it is still trusted but no longer issues certificates. At most one of the two is set.
    """

    next_pem: str = ""
    former_pem: str = ""
    trusts_secret: bool = True  # nodes may enrol with the `encrypt` secret
    since_ms: int = 0


class TrustRow(NamedTuple):
    """The CAs of the cluster: `ca_pem` issues node certificates, and `anchors` lists every trusted CA certificate."""

    ca_pem: str
    anchors: tuple[str, ...]
    trusts_secret: bool = True


def trust_of(tables: Lookups) -> TrustRow:
    cluster = tables.cluster.get("")
    row = tables.cluster_ca.get("") or ClusterCaRow()
    ca_pem = cluster.ca_cert_pem if cluster is not None else ""
    anchors = tuple(pem for pem in (ca_pem, row.next_pem, row.former_pem) if pem)
    return TrustRow(ca_pem, anchors, row.trusts_secret)


def is_trusted(tables: Lookups, ca_key: bytes) -> bool:
    """Return True if this is the public key (DER) of a trusted CA, or if the cluster has no CA yet."""
    anchors = trust_of(tables).anchors
    return not anchors or has_key(anchors, ca_key)


def has_key(ca_pems: Iterable[str], ca_key: bytes) -> bool:
    return any(ca_key in _der(pem) for pem in ca_pems)


def hash_of(ca_pem: str) -> str:
    """Return a CA certificate's SHA-256 in hex. Nodes use this hash to report which CAs they trust."""
    return hashlib.sha256(_der(ca_pem)).hexdigest()


def _der(pem: str) -> bytes:
    return base64.b64decode("".join(pem.strip().split("\n")[1:-1]))


def awaited(tables: Lookups, among: Iterable[MemberRow]) -> list[MemberRow]:
    """Return the members in `among` that block the next step of the cluster CA rotation.

    In the first phase, these are the members that do not trust the new CA yet. In the second, they are the members that
    have no certificate from it yet.
    """
    row = tables.cluster_ca.get("") or ClusterCaRow()
    members = [member for member in among if member.status != "left"]
    if row.next_pem:
        wanted = hash_of(row.next_pem)
        return [member for member in members if wanted not in member.anchors]
    if row.former_pem:
        wanted = hash_of(trust_of(tables).ca_pem)
        return [member for member in members if member.issuer != wanted]
    return []


class BeginClusterCa(Struct, ServerCommand, frozen=True):
    """Start a rotation of the cluster CA by distributing the new CA."""

    kind: ClassVar[str] = "cluster-ca.begin"
    cert_pem: str
    key_pem: str

    def apply(self, tx: Tx) -> None:
        tables = tx.tables
        row = tables.cluster_ca.get("") or ClusterCaRow()
        if row.next_pem or row.former_pem:
            raise Conflict("the cluster CA is being changed already: rostra operator cluster-ca status")
        tx.put(tables.secrets, NEXT_CA_KEY, self.key_pem)
        _put(tx, row._replace(next_pem=self.cert_pem, since_ms=tx.at_ms))


class GoOnWithClusterCa(Struct, ServerCommand, frozen=True):
    """Advance the cluster CA rotation by one step, unless that step was already taken.

    `used` says whether the new CA already issues certificates, and so selects the step. If False, the new CA starts to
    issue certificates. If True, the previous CA is dropped.
    """

    kind: ClassVar[str] = "cluster-ca.go-on"
    used: bool

    def apply(self, tx: Tx) -> bool:
        tables = tx.tables
        row = tables.cluster_ca.get("") or ClusterCaRow()
        cluster = tables.cluster.rows[""]
        secrets = tables.secrets
        if self.used and row.former_pem:
            tx.delete(secrets, FORMER_CA_KEY)
            _put(tx, row._replace(former_pem="", since_ms=tx.at_ms))
        elif not self.used and row.next_pem:
            tx.put(secrets, FORMER_CA_KEY, secrets.rows[CLUSTER_CA_KEY])
            tx.put(secrets, CLUSTER_CA_KEY, secrets.rows[NEXT_CA_KEY])
            tx.delete(secrets, NEXT_CA_KEY)
            tx.put(tables.cluster, "", cluster._replace(ca_cert_pem=row.next_pem, modify_index=tx.index))
            tx.invalidate("table:cluster", "")
            _put(tx, row._replace(next_pem="", former_pem=cluster.ca_cert_pem, since_ms=tx.at_ms))
        else:
            return False
        return True


class TrustSecret(Struct, ServerCommand, frozen=True):
    """Set whether nodes may join with the shared `encrypt` secret.

    Switching it off raises Conflict while any member has no certificate from the cluster CA yet.
    """

    kind: ClassVar[str] = "cluster-ca.trust-secret"
    trusts_secret: bool

    def apply(self, tx: Tx) -> None:
        row = tx.tables.cluster_ca.get("") or ClusterCaRow()
        ca = hash_of(trust_of(tx.tables).ca_pem)
        members = paced(tx.tables.members.rows.values())
        dependent = [m.name for m in members if m.status != "left" and ca not in m.anchors]
        if dependent and not self.trusts_secret:
            names = ", ".join(dependent[:8])
            raise Conflict(f"{len(dependent)} nodes have no certificate of the cluster CA yet and need it: {names}")
        _put(tx, row._replace(trusts_secret=self.trusts_secret))


def _put(tx: Tx, row: ClusterCaRow) -> None:
    tx.put(tx.tables.cluster_ca, "", row)
    tx.invalidate(WATCH_KEY, "")
    tx.effect(TrustChanged())


class Trust(Struct, PublicQuery, UnfilteredQuery, frozen=True):
    """Query {"": TrustRow}: the CAs that nodes must trust.

    It needs no permission, because TLS handshakes reveal the CA certificates anyway.
    """

    kind: ClassVar[str] = "cluster-ca.trust"

    def keys(self, view: View) -> list[str]:
        view.reads(WATCH_KEY)
        view.reads("table:cluster")  # invalidated at bootstrap
        return [""]

    def row(self, view: View, key: str) -> TrustRow | None:
        return trust_of(view.tables) if key == "" else None  # member names are row keys of that watch key, too


class ClusterCaResource(Resource, commands=(BeginClusterCa, GoOnWithClusterCa, TrustSecret), queries=(Trust,)):
    def declare(self) -> None:
        self.cluster_ca: Table[str, ClusterCaRow] = Table("cluster_ca", ClusterCaRow, key=lambda _: "", stays=True)
