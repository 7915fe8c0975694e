"""Whom the nodes trust: the cluster CA, and how another one takes its place.

The new CA is made known first. Once every node trusts it, it issues the certificates, and each node gets one of them.
When all show one, the former CA is trusted no more. Who was away all the time has to join again.
`server/ca/cluster_ca_rotation.py` takes the steps. Beside the cluster CA, that of `encrypt` is trusted until an
operator drops it.
"""

from __future__ import annotations

import base64
import hashlib
from collections.abc import Iterable
from dataclasses import dataclass
from typing import ClassVar, NamedTuple

from rostra.server.state.cluster import CLUSTER_CA_KEY, FORMER_CA_KEY, NEXT_CA_KEY
from rostra.server.state.resource import Resource, Table
from rostra.server.state.rows import MemberRow
from rostra.server.state.transaction import OfServers, OpenToAll, Tables, Tx, Undivided, View
from rostra.wire.errors import Conflict

WATCH_KEY = "table:cluster-ca"


class ClusterCaRow(NamedTuple):
    """`next_pem`: trusted, and not used yet. `former_pem`: trusted still, and used no more. Never both."""

    next_pem: str = ""
    former_pem: str = ""
    trusts_secret: bool = True  # whoever holds `encrypt` may enrol
    since_ms: int = 0


class TrustRow(NamedTuple):
    """`ca_pem` issues the certificates, and those of all `anchors` count."""

    ca_pem: str
    anchors: tuple[str, ...]
    trusts_secret: bool = True


def trust_of(tables: Tables) -> TrustRow:
    cluster, row = tables.cluster.get(""), tables.cluster_ca.get("") or ClusterCaRow()
    ca_pem = cluster.ca_cert_pem if cluster is not None else ""
    anchors = tuple(pem for pem in (ca_pem, row.next_pem, row.former_pem) if pem)
    return TrustRow(ca_pem, anchors, row.trusts_secret)


def is_trusted(tables: Tables, ca_key: bytes) -> bool:
    """Whether that is the public key (DER) of a CA whose certificates count; of any, where the cluster has none yet."""
    anchors = trust_of(tables).anchors
    return not anchors or any(ca_key in _der(pem) for pem in anchors)


def hash_of(ca_pem: str) -> str:
    """What nodes call it in their reports: the SHA-256 of the certificate, in hexadecimal."""
    return hashlib.sha256(_der(ca_pem)).hexdigest()


def _der(pem: str) -> bytes:
    return base64.b64decode("".join(pem.strip().split("\n")[1:-1]))


def awaited(tables: Tables, among: Iterable[MemberRow]) -> list[MemberRow]:
    """Those of these nodes for which the next step of a change waits."""
    row = tables.cluster_ca.get("") or ClusterCaRow()
    members = [member for member in among if member.status != "left"]
    if row.next_pem:
        wanted = hash_of(row.next_pem)
        return [member for member in members if wanted not in member.anchors]
    if row.former_pem:
        wanted = hash_of(trust_of(tables).ca_pem)
        return [member for member in members if member.issuer != wanted]
    return []


@dataclass(frozen=True, slots=True)
class BeginClusterCa(OfServers):
    """Make another CA known."""

    kind: ClassVar[str] = "cluster-ca.begin"
    since: ClassVar[int] = 3
    cert_pem: str
    key_pem: str

    def apply(self, tx: Tx) -> None:
        tables = tx.tables
        row = tables.cluster_ca.get("") or ClusterCaRow()
        if row.next_pem or row.former_pem:
            raise Conflict("the cluster CA is being changed already: rostra operator cluster-ca status")
        tx.put(tables.secrets, NEXT_CA_KEY, self.key_pem)
        _put(tx, row._replace(next_pem=self.cert_pem, since_ms=tx.at_ms))


@dataclass(frozen=True, slots=True)
class GoOnWithClusterCa(OfServers):
    """The next step, unless another server was faster. `used`: the new CA issues the certificates already, and the
    former one ends."""

    kind: ClassVar[str] = "cluster-ca.go-on"
    since: ClassVar[int] = 3
    used: bool

    def apply(self, tx: Tx) -> bool:
        tables = tx.tables
        row, cluster = tables.cluster_ca.get("") or ClusterCaRow(), tables.cluster.rows[""]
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


@dataclass(frozen=True, slots=True)
class TrustSecret(OfServers):
    """Whether `encrypt` lets nodes in. It can be switched off once no node needs it."""

    kind: ClassVar[str] = "cluster-ca.trust-secret"
    since: ClassVar[int] = 3
    trusts_secret: bool

    def apply(self, tx: Tx) -> None:
        row = tx.tables.cluster_ca.get("") or ClusterCaRow()
        ca = hash_of(trust_of(tx.tables).ca_pem)
        strangers = [m.name for m in tx.tables.members.rows.values() if m.status != "left" and ca not in m.anchors]
        if strangers and not self.trusts_secret:
            names = ", ".join(strangers[:8])
            raise Conflict(f"{len(strangers)} nodes have no certificate of the cluster CA yet and need it: {names}")
        _put(tx, row._replace(trusts_secret=self.trusts_secret))


def _put(tx: Tx, row: ClusterCaRow) -> None:
    tx.put(tx.tables.cluster_ca, "", row)
    tx.invalidate(WATCH_KEY, "")
    tx.effect("trust-changed")


@dataclass(frozen=True, slots=True)
class Trust(OpenToAll, Undivided):
    """{"": TrustRow}: whom a node of this cluster has to trust. Each handshake shows as much."""

    kind: ClassVar[str] = "cluster-ca.trust"

    def keys(self, view: View) -> list[str]:
        view.reads(WATCH_KEY)
        view.reads("table:cluster")  # the founding
        return [""]

    def row(self, view: View, key: str) -> TrustRow | None:
        return trust_of(view.tables) if key == "" else None  # the names of members are keys of that granule, too


class ClusterCaResource(Resource, commands=(BeginClusterCa, GoOnWithClusterCa, TrustSecret), queries=(Trust,)):
    def declare(self) -> None:
        self.cluster_ca: Table[str, ClusterCaRow] = Table("cluster_ca", ClusterCaRow, key=lambda _: "", stays=True)
