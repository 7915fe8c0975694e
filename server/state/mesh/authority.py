"""The mesh CA's state as one value (`Authority`), and each node's report of the roots that it trusts.

`server/ca/rotation.py` computes the CA's next state, and the command `SetAuthority` stores it as a whole. The state
machine has no rotation logic: it only guards that replacement with a compare-and-set.
"""

from dataclasses import dataclass, field
from typing import Any, ClassVar, NamedTuple

from msgspec import Struct

from rostra.server.state.engine.lookups import Lookups
from rostra.server.state.engine.normalize import canonical
from rostra.server.state.engine.resource import Resource, Table
from rostra.server.state.engine.rows import CaRow, RootRow
from rostra.server.state.engine.transaction import ServerCommand, Tx
from rostra.server.state.mesh.ca import ROOT_KEY
from rostra.wire.codec import decode_row
from rostra.wire.errors import BadRequest, Conflict

#: Prefixes of secret names, like ROOT_KEY. The ID of a root follows.
INTERMEDIATE_KEY = "intermediate:"
PROVIDER_TOKEN = "provider:"  # noqa: S105
#: The prefix for the private key of an intermediate that an external CA is asked to sign.
REQUEST_KEY = "request:"
SECRETS = (ROOT_KEY, INTERMEDIATE_KEY, PROVIDER_TOKEN, REQUEST_KEY)
#: The maximum number of holders in one node's report.
HOLDERS_MAX = 64


class RotationRow(NamedTuple):
    """The state of a root rotation.

    `next_id` is the ID of the new root, which is being distributed but does not sign yet. `config`, `cross_pem` and
    `is_paused` describe the pending switch to that root.
    """

    next_id: str = ""
    config: dict[str, Any] = {}  # the configuration that takes effect with the next root
    cross_pem: str = ""  # the next root, cross-signed by the active root if that was possible
    is_paused: bool = False
    forced: tuple[str, ...] = ()  # nodes for which the latest rotation does not wait
    leaves_end_ms: int = 0  # when the last leaf signed under an earlier configuration expires


class FormerRow(NamedTuple):
    """A previous root: it no longer signs, but is trusted until its leaf certificates expire."""

    id: str
    config: dict[str, object]
    cross_pem: str  # its successor's certificate, cross-signed by this root
    since_ms: int
    leaves_end_ms: int


class Holder(NamedTuple):
    """One certificate holder on a node: the agent, a proxy or a Connect-native service.

    The fields say which mesh CA roots the holder trusts, and which root its own leaf certificate chains to.
    """

    name: str  # the id of a service; "" is the agent
    trusts: tuple[str, ...] = ()  # IDs of the roots in its trust bundle
    shows: str = ""  # ID of the root that its leaf certificate chains to
    can_say: bool = True  # False: a third-party program, which does not report


class BundlesRow(NamedTuple):
    """A node's latest report of which mesh CA roots its agent, proxies and Connect-native services trust.

    `edition` is the version of the set of roots that the node knew when it reported: see `edition_of`.
    """

    node: str
    edition: int
    holders: tuple[tuple[Any, ...], ...]


@dataclass(frozen=True)
class Authority:
    """The whole state of the mesh CA.

    `roots` and `formers` (previous roots) are keyed by root ID. `secrets` is keyed by name, and has each secret in the
    form in which the Raft log stores it.
    """

    roots: dict[str, RootRow] = field(default_factory=dict)
    config: dict[str, Any] = field(default_factory=dict)
    rotation: RotationRow = field(default_factory=RotationRow)
    formers: dict[str, FormerRow] = field(default_factory=dict)
    secrets: dict[str, str] = field(default_factory=dict, repr=False)
    index: int = 0  # the state's index when the CA last changed

    @property
    def active(self) -> RootRow:
        return next(root for root in self.roots.values() if root.active)

    def command(self, why: str) -> SetAuthority:
        roots = tuple(root._asdict() for root in self.roots.values())
        formers = tuple(former._asdict() for former in self.formers.values())
        return SetAuthority(why, self.index, roots, self.config, self.rotation._asdict(), formers, self.secrets)


def authority_of(tables: Lookups) -> Authority:
    ca = tables.ca.get("") or CaRow()
    return Authority(
        dict(tables.roots.rows),
        ca.config,
        tables.rotation.get("") or RotationRow(),
        dict(tables.former_roots.rows),
        {name: secret for name, secret in tables.secrets.rows.items() if name.startswith(SECRETS)},
        ca.modify_index,
    )


def edition_of(roots: dict[str, RootRow]) -> int:
    """Return the version of the set of roots, which changes when a root is added or activated.

    A node's report for an earlier version is stale.
    """
    return max((root.modify_index for root in roots.values()), default=0)


def signing_key_name(root: RootRow) -> str:
    """Return the name of the private key that signs leaf certificates under `root`.

    That is the intermediate's key, or the root's own if it has no intermediate, as in release 0.1.
    """
    return (INTERMEDIATE_KEY if root.intermediates_pem else ROOT_KEY) + root.id


class SetAuthority(Struct, ServerCommand, frozen=True):
    """Replace the whole mesh CA. Raises Conflict if the CA has changed since it was read at index `cas`."""

    kind: ClassVar[str] = "ca.set"
    maps: ClassVar[dict[str, type]] = {"roots": RootRow, "rotation": RotationRow, "formers": FormerRow}
    why: str
    cas: int
    roots: tuple[dict[str, object], ...]
    config: dict[str, object]
    rotation: dict[str, object]
    formers: tuple[dict[str, object], ...]
    secrets: dict[str, str]

    def apply(self, tx: Tx) -> None:
        tables = tx.tables
        old = authority_of(tx.tables)
        if self.cas != old.index:
            raise Conflict("the CA has changed meanwhile: look at `rostra connect ca status`, and try again")
        roots = {}
        for row in (decode_row(RootRow, fields, "root") for fields in self.roots):
            was = old.roots.get(row.id)
            created = was.create_index if was else tx.index
            roots[row.id] = row if row == was else row._replace(create_index=created, modify_index=tx.index)
        active = [root for root in roots.values() if root.active]
        if len(active) != 1 or signing_key_name(active[0]) not in self.secrets:
            raise BadRequest("exactly one root is active, and its key is known")
        for root_id in _replace(tx, tables.roots, old.roots, roots):
            tx.invalidate("table:ca", root_id)
        formers = [decode_row(FormerRow, canonical(fields), "former root") for fields in self.formers]
        _replace(tx, tables.former_roots, old.formers, {former.id: former for former in formers})
        _replace(tx, tables.secrets, old.secrets, self.secrets)
        tx.put(tables.rotation, "", decode_row(RotationRow, canonical(self.rotation), "rotation"))
        ca = tables.ca.get("") or CaRow(create_index=tx.index)
        if (config := canonical(self.config)) != ca.config:
            ca = ca._replace(config=config, config_index=tx.index)
            tx.invalidate("table:ca", "config")
        ca = ca._replace(trust_domain=active[0].trust_domain, active_root_id=active[0].id, modify_index=tx.index)
        tx.put(tables.ca, "", ca)
        tx.invalidate("table:ca", "")
        for node in sorted(tables.bundles.rows.keys() - tables.members.rows.keys()):
            tx.delete(tables.bundles, node)


class ReportBundles(Struct, ServerCommand, frozen=True):
    """Store a node's report of which mesh CA roots its agent, proxies and Connect-native services trust.

    Each of `holders` describes one of them, with the fields of `Holder`.
    """

    kind: ClassVar[str] = "ca.bundles"
    maps: ClassVar[dict[str, type]] = {"holders": Holder}
    node: str
    edition: int
    holders: tuple[dict[str, object], ...]

    def row(self) -> BundlesRow:
        """Return the validated report as a row. Raises BadRequest."""
        holders = tuple(tuple(decode_row(Holder, fields, "holder")) for fields in self.holders)
        return BundlesRow(self.node, self.edition, holders)

    def apply(self, tx: Tx) -> None:
        tx.put(tx.tables.bundles, self.node, self.row())


def _replace[R](tx: Tx, table: Table[str, R], old: dict[str, R], new: dict[str, R]) -> list[str]:
    """Replace a table's rows, and return the keys that changed."""
    changed = sorted(key for key in old | new if old.get(key) != new.get(key))
    for key in changed:
        if key in new:
            tx.put(table, key, new[key])
        else:
            tx.delete(table, key)
    return changed


class AuthorityResource(Resource, commands=(SetAuthority, ReportBundles), queries=()):
    def declare(self) -> None:
        self.rotation: Table[str, RotationRow] = Table("rotation", RotationRow, key=lambda _: "", part="ca")
        self.former_roots: Table[str, FormerRow] = Table("former-roots", FormerRow, key=lambda row: row.id, part="ca")
        self.bundles: Table[str, BundlesRow] = Table("bundles", BundlesRow, key=lambda row: row.node, stays=True)
