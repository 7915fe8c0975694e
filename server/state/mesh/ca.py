"""The mesh CA in the replicated state: root certificates, the active root, the configuration and serial numbers.

Private keys are in the secrets table, which no query reads; a server signs with the keys in its own copy of the state.
The commands here are those of release 0.1, kept so that old Raft logs can be replayed. Newer releases change the CA
with `SetAuthority` (`authority.py`).
"""

from typing import ClassVar

from msgspec import Struct

from rostra.acl.authorizer import Authorizer
from rostra.server.state.engine.lookups import Lookups
from rostra.server.state.engine.normalize import canonical
from rostra.server.state.engine.resource import Resource, Table
from rostra.server.state.engine.rows import CaRow, RootRow
from rostra.server.state.engine.transaction import PublicQuery, ServerCommand, Tx, UnfilteredQuery, View
from rostra.wire.codec import decode_row
from rostra.wire.errors import BadRequest, Conflict

SERIAL = "ca.serial"
#: The prefix of a root's private key among the secrets. The root's id follows.
ROOT_KEY = "root:"


class SetRoot(Struct, ServerCommand, frozen=True):
    """Add or change a root certificate. If it is marked active, the previously active root is deactivated.

    `expected_active` is a compare-and-set on the active root's ID ("": none), so that two leaders cannot both create a
    first root. If the command has no private key, the stored key is kept.
    """

    kind: ClassVar[str] = "ca.set-root"
    maps: ClassVar[dict[str, type]] = {"root": RootRow}
    root: dict[str, object]
    private_key_pem: str = ""
    expected_active: str | None = None

    def apply(self, tx: Tx) -> bool:
        """Return True if the root was set, or False if the active root is not the expected one."""
        tables = tx.tables
        ca = tables.ca.get("") or CaRow(create_index=tx.index)
        if self.expected_active is not None and self.expected_active != ca.active_root_id:
            return False
        row = decode_row(RootRow, self.root, "root", create_index=tx.index, modify_index=tx.index)
        if not row.id or not row.trust_domain or not row.cert_pem:
            raise BadRequest("a root needs an id, a trust domain and a certificate")
        if ca.trust_domain and ca.trust_domain != row.trust_domain:
            raise Conflict(f"the cluster's trust domain is {ca.trust_domain}, not {row.trust_domain}")
        if not row.active and ca.active_root_id == row.id:
            raise Conflict(f"root {row.id} is the active one: make another root active instead")
        old = tables.roots.get(row.id)
        if old is not None:
            row = row._replace(create_index=old.create_index)
        if row.active and not self.private_key_pem and ROOT_KEY + row.id not in tables.secrets.rows:
            raise BadRequest(f"root {row.id} cannot be active: its private key is not known")
        if self.private_key_pem:
            tx.put(tables.secrets, ROOT_KEY + row.id, self.private_key_pem)
        if row.active and ca.active_root_id and ca.active_root_id != row.id:
            former = tables.roots.rows[ca.active_root_id]
            tx.put(tables.roots, former.id, former._replace(active=False, modify_index=tx.index))
            tx.invalidate("table:ca", former.id)
        tx.put(tables.roots, row.id, row)
        tx.invalidate("table:ca", row.id)
        if row.active or not ca.trust_domain:
            active = row.id if row.active else ca.active_root_id
            tx.put(
                tables.ca, "", ca._replace(trust_domain=row.trust_domain, active_root_id=active, modify_index=tx.index)
            )
            tx.invalidate("table:ca", "")
        return True


class DropRoot(Struct, ServerCommand, frozen=True):
    """Delete an inactive root and its key. The result is True even if there is no such root."""

    kind: ClassVar[str] = "ca.drop-root"
    id: str

    def apply(self, tx: Tx) -> bool:
        row = tx.tables.roots.get(self.id)
        if row is not None:
            if row.active:
                raise Conflict(f"root {self.id} is the active one: make another root active first")
            tx.delete(tx.tables.roots, self.id)
            tx.delete(tx.tables.secrets, ROOT_KEY + self.id)
            tx.invalidate("table:ca", self.id)
        return True


class SetCaConfig(Struct, ServerCommand, frozen=True):
    """Replace the mesh CA's configuration.

    If `cas` is set, the write succeeds only if the configuration was last changed at that index.
    """

    kind: ClassVar[str] = "ca.config"
    config: dict[str, object]
    cas: int | None = None

    def apply(self, tx: Tx) -> bool:
        """Return True if the configuration was set, or False if the compare-and-set fails."""
        old = tx.tables.ca.get("") or CaRow(create_index=tx.index)
        if self.cas is not None and self.cas != old.config_index:
            return False
        config = canonical(self.config)
        if config != old.config or not old.config_index:
            tx.put(tx.tables.ca, "", old._replace(config=config, config_index=tx.index, modify_index=tx.index))
            tx.invalidate("table:ca", "config")
        return True


class NextSerial(Struct, ServerCommand, frozen=True):
    """Reserve `count` certificate serial numbers and return the first. They are unique across all servers."""

    kind: ClassVar[str] = "ca.next-serial"
    count: int = 1

    def apply(self, tx: Tx) -> int:
        if not 1 <= self.count <= 65536:
            raise BadRequest("count must be between 1 and 65536")
        last = tx.tables.counters.get(SERIAL, 0)
        tx.put(tx.tables.counters, SERIAL, last + self.count)
        return last + 1


class Roots(Struct, PublicQuery, UnfilteredQuery, frozen=True):
    """Query {root id: RootRow, "": (trust domain, active root id)}. It is empty before the CA exists."""

    kind: ClassVar[str] = "ca.roots"

    def keys(self, view: View) -> list[str]:
        view.reads("table:ca")
        ca = view.tables.ca.get("")
        return ["", *(view.tables.roots.order or ())] if ca is not None and ca.trust_domain else []

    def row(self, view: View, key: str) -> RootRow | tuple[str, str] | None:
        if key:
            return view.tables.roots.get(key)
        ca = view.tables.ca.get("")
        return (ca.trust_domain, ca.active_root_id) if ca is not None and ca.trust_domain else None


class CaConfig(Struct, UnfilteredQuery, frozen=True):
    """Query {"config": (config, its index)}, empty before it was ever set."""

    kind: ClassVar[str] = "ca.config"

    def allowed(self, can: Authorizer, tables: Lookups) -> bool:
        """The stored configuration has no secrets: `server/ca/settings.py` removes them."""
        return can.operator_read()

    def keys(self, view: View) -> list[str]:
        view.reads("table:ca")
        ca = view.tables.ca.get("")
        return ["config"] if ca is not None and ca.config_index else []

    def row(self, view: View, key: str) -> tuple[dict[str, object], int] | None:
        ca = view.tables.ca.get("")
        return (ca.config, ca.config_index) if key == "config" and ca is not None and ca.config_index else None


class CaResource(Resource, commands=(SetRoot, DropRoot, SetCaConfig, NextSerial), queries=(Roots, CaConfig)):
    """The tables of the mesh CA: roots, configuration and serial numbers."""

    def declare(self) -> None:
        self.roots: Table[str, RootRow] = Table("roots", RootRow, key=lambda row: row.id, ordered=True, part="ca")
        self.ca: Table[str, CaRow] = Table("ca", CaRow, key=lambda _: "", part="ca")  # one row
        self.counters: Table[str, int] = Table("counters", stays=True)
