"""How this site presents itself to other datacenters: its link CA, and the WAN addresses of its servers.

Both tables are empty until the first link is made. `runtime/tls/link_ca.py` explains the link CA.
"""

from typing import ClassVar, NamedTuple

from msgspec import Struct

from rostra.server.state.engine.effects import LinkIdentityChanged
from rostra.server.state.engine.resource import Resource, Table
from rostra.server.state.engine.transaction import ServerCommand, Tx
from rostra.server.state.membership.cluster import CLUSTER_CA_KEY

#: The name of the link CA's key among the secrets. The prefix keeps it out of saved snapshots and through a restore.
LINK_CA_KEY = f"{CLUSTER_CA_KEY}:link"
#: The number of link CAs that are remembered. A site that has missed this many rotations must be linked again.
LINEAGE_MAX = 16


class LinkCaRow(NamedTuple):
    """This site's link CA."""

    lineage: tuple[str, ...]  # the certificates of the current CA and its predecessors, newest first
    cluster_ca: str  # the hash of the cluster CA at its creation; a rotation of that CA replaces the link CA too


class SetLinkCa(Struct, ServerCommand, frozen=True):
    """Create the link CA, or replace the one whose certificate is `previous_pem`."""

    kind: ClassVar[str] = "link.set-ca"
    cert_pem: str
    key_pem: str
    cluster_ca: str
    previous_pem: str = ""

    def apply(self, tx: Tx) -> bool:
        """Return False if another server has done so first."""
        row = tx.tables.link_ca.get("")
        lineage = row.lineage if row is not None else ()
        if (lineage[0] if lineage else "") != self.previous_pem:
            return False
        tx.put(tx.tables.link_ca, "", LinkCaRow((self.cert_pem, *lineage)[:LINEAGE_MAX], self.cluster_ca))
        tx.put(tx.tables.secrets, LINK_CA_KEY, self.key_pem)
        tx.effect(LinkIdentityChanged())
        return True


class SetWanAddress(Struct, ServerCommand, frozen=True):
    """Record the address at which other sites reach the server `name`. "" means its address within this site."""

    kind: ClassVar[str] = "link.set-wan-address"
    name: str
    address: str = ""

    def apply(self, tx: Tx) -> None:
        addresses = tx.tables.wan_addresses
        for name in sorted(addresses.rows):
            if name == self.name or name not in tx.tables.members.rows:
                tx.delete(addresses, name)
        if self.address:
            tx.put(addresses, self.name, self.address)
        tx.effect(LinkIdentityChanged())


class LinkIdentityResource(Resource, commands=(SetLinkCa, SetWanAddress)):
    def declare(self) -> None:
        self.link_ca: Table[str, LinkCaRow] = Table("link_ca", LinkCaRow, key=lambda _: "", stays=True)  # one row
        self.wan_addresses: Table[str, str] = Table("wan_addresses", stays=True)  # by node name
