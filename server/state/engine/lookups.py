"""`Lookups`, the part of `Tables` that can be read at any time. It is the type of `ServerNode.tables`.

During a large command, these reads return the state before it (`server/state/isolation.py`). The type has no indexes
and no iteration over tables that can be large, so mypy rejects both. Use `ServerNode.read` for them.
"""

from abc import abstractmethod
from annotationlib import Format, get_annotations
from collections.abc import Mapping
from typing import TYPE_CHECKING, Protocol

if TYPE_CHECKING:
    from sortedcontainers import SortedList

    from rostra.mesh.entries import EntryKey
    from rostra.server.state.access.acl import (
        AclRow,
        HashKeyRow,
        PolicyRow,
        RoleRow,
        TokenKeyRow,
        TokenRow,
        TokenSecretRow,
    )
    from rostra.server.state.access.auth_method import BindingRow, MethodRow
    from rostra.server.state.access.token_holders import HolderRow
    from rostra.server.state.discovery.coordinate import CoordinateRow
    from rostra.server.state.discovery.event import EventRow
    from rostra.server.state.discovery.health_guard_decision import GuardRow, LossRow
    from rostra.server.state.discovery.prepared_query import QueryRow
    from rostra.server.state.engine.resource import Pair
    from rostra.server.state.engine.rows import (
        AutopilotRow,
        CaRow,
        CheckRow,
        ClusterRow,
        ConfigEntryRow,
        IntentionRow,
        KVRow,
        MemberRow,
        NodeRow,
        RootRow,
        ServiceRow,
        SessionRow,
    )
    from rostra.server.state.federation.imported import ImportedRow, ImportStatusRow, WantedRow
    from rostra.server.state.federation.lineage import LineageRow
    from rostra.server.state.federation.link import LinkRow
    from rostra.server.state.federation.link_admission import LinkOriginRow, LinkTokenRow
    from rostra.server.state.federation.link_identity import LinkCaRow
    from rostra.server.state.federation.link_peering import PeeringRow
    from rostra.server.state.federation.link_withdrawal import EndedLinkRow
    from rostra.server.state.federation.local_override import BlockRow, DenyRow
    from rostra.server.state.federation.primary import PrimaryRow
    from rostra.server.state.federation.promotion import HandoverRow
    from rostra.server.state.federation.replication import ReplicationRow
    from rostra.server.state.federation.site_trust import NodeSiteRootsRow, SiteReportRow, SiteTrustRow
    from rostra.server.state.history.versions import GapRow, LimitsRow, ScopeRow
    from rostra.server.state.key_value.lock import ClosedLockRow, HoldRow, PastHoldRow
    from rostra.server.state.membership.cluster_ca import ClusterCaRow
    from rostra.server.state.membership.join_token import JoinTokenRow
    from rostra.server.state.membership.revoked import RevokedRow
    from rostra.server.state.mesh.authority import BundlesRow, FormerRow, RotationRow
    from rostra.server.state.mesh.config_entry import IntentionIndexRow
    from rostra.server.state.transfer.migration import MigrationRow
    from rostra.server.state.transfer.recovery_key import RecoveryKeyRow


class Rows[K, R](Protocol):
    """A mapping without iteration."""

    def __getitem__(self, key: K, /) -> R: ...

    def __contains__(self, key: object, /) -> bool: ...

    def __len__(self) -> int: ...

    def get(self, key: K, /) -> R | None: ...


class KeyedTable[K, R](Protocol):
    """A table of any size, whose rows are read by key."""

    @property
    def rows(self) -> Rows[K, R]: ...

    def get(self, key: K, /) -> R | None: ...


class SmallTable[K, R](Protocol):
    """A table with few rows, or one per host. It can be copied for a reader, which may therefore iterate over it."""

    @property
    def rows(self) -> Mapping[K, R]: ...

    def get(self, key: K, /) -> R | None: ...


class Lookups:
    """Point lookups in the current state. Do not keep a table or its `rows` across an `await`.

    The resources create the tables, and implement the abstract methods.
    """

    bindings: KeyedTable[str, BindingRow]
    checks: KeyedTable[Pair, CheckRow]
    closed_locks: KeyedTable[str, ClosedLockRow]
    coordinates: KeyedTable[str, CoordinateRow]
    counters: KeyedTable[str, int]
    entries: KeyedTable[EntryKey, ConfigEntryRow]
    events: KeyedTable[str, EventRow]
    guard_trips: KeyedTable[str, int]
    history_gaps: KeyedTable[tuple[str, int], GapRow]
    history_scopes: KeyedTable[Pair, ScopeRow]
    history_settings: KeyedTable[str, LimitsRow]
    holders: KeyedTable[Pair, HolderRow]
    holds: KeyedTable[str, HoldRow]
    imported: KeyedTable[tuple[str, ...], ImportedRow]
    intention_indexes: KeyedTable[str, IntentionIndexRow]
    intentions: KeyedTable[Pair, IntentionRow]
    kv: KeyedTable[str, KVRow]
    losses: KeyedTable[Pair, LossRow]
    methods: KeyedTable[str, MethodRow]
    nodes: KeyedTable[str, NodeRow]
    past_holds: KeyedTable[str, PastHoldRow]
    peer_intentions: KeyedTable[str, ConfigEntryRow]
    policies: KeyedTable[str, PolicyRow]
    prepared_queries: KeyedTable[str, QueryRow]
    renewals: KeyedTable[str, int]
    replication_staged: KeyedTable[int, bytes]
    revoked: KeyedTable[str, RevokedRow]
    roles: KeyedTable[str, RoleRow]
    services: KeyedTable[Pair, ServiceRow]
    sessions: KeyedTable[str, SessionRow]
    staged: KeyedTable[tuple[str, int], bytes]
    suspended_tokens: KeyedTable[str, TokenRow]
    token_secrets: KeyedTable[str, TokenSecretRow]
    tokens: KeyedTable[str, TokenRow]
    tombstones: KeyedTable[str, int]
    wanted_imports: KeyedTable[Pair, WantedRow]
    watch_keys: KeyedTable[str, int]

    absence_clock: SmallTable[str, int]
    acl: SmallTable[str, AclRow]
    attached_hosts: SmallTable[str, bool]
    autopilot: SmallTable[str, AutopilotRow]
    blocks: SmallTable[str, BlockRow]
    bundles: SmallTable[str, BundlesRow]
    ca: SmallTable[str, CaRow]
    cluster: SmallTable[str, ClusterRow]
    cluster_ca: SmallTable[str, ClusterCaRow]
    denies: SmallTable[Pair, DenyRow]
    ended_links: SmallTable[str, EndedLinkRow]
    floors: SmallTable[str, int]
    former_roots: SmallTable[str, FormerRow]
    guard: SmallTable[str, GuardRow]
    handover: SmallTable[str, HandoverRow]
    hash_keys: SmallTable[str, HashKeyRow]
    import_status: SmallTable[str, ImportStatusRow]
    independence: SmallTable[str, int]
    join_tokens: SmallTable[str, JoinTokenRow]
    lineage: SmallTable[str, LineageRow]
    link_ca: SmallTable[str, LinkCaRow]
    link_origins: SmallTable[str, LinkOriginRow]
    link_tokens: SmallTable[str, LinkTokenRow]
    links: SmallTable[str, LinkRow]
    members: SmallTable[str, MemberRow]
    migration: SmallTable[str, MigrationRow]
    node_site_roots: SmallTable[str, NodeSiteRootsRow]
    peerings: SmallTable[str, PeeringRow]
    primary: SmallTable[str, PrimaryRow]
    recovery_key: SmallTable[str, RecoveryKeyRow]
    replaced: SmallTable[str, int]
    replication: SmallTable[str, ReplicationRow]
    roots: SmallTable[str, RootRow]
    rotation: SmallTable[str, RotationRow]
    secrets: SmallTable[str, str]
    site_reports: SmallTable[str, SiteReportRow]
    site_trusts: SmallTable[str, SiteTrustRow]
    token_keys: SmallTable[str, TokenKeyRow]
    wan_addresses: SmallTable[str, str]

    accessors: Rows[str, str]
    #: The expiry times of tokens. They are in no query's result, so they may already show a paused command's changes.
    ends: SortedList

    @property
    @abstractmethod
    def level(self) -> int: ...

    @property
    @abstractmethod
    def has_history(self) -> bool: ...

    @abstractmethod
    def node_name(self, name: str) -> str: ...

    @abstractmethod
    def members_like(self, name: str, key_hash: str, node_id: str) -> list[MemberRow]: ...

    @abstractmethod
    def key_index(self, key: str) -> int: ...

    @abstractmethod
    def invited_servers(self) -> set[str]: ...

    @abstractmethod
    def row_count(self) -> int: ...

    def block_of(self, token: TokenRow) -> BlockRow | None:
        """Return the block because of which this site refuses a token, if there is one."""
        return self.blocks.get(token.hash) or self.blocks.get(token.accessor)

    def table_index(self, watch_key: str) -> int:
        """Return the index of the last change to a watch key such as `table:acl`."""
        return self.watch_keys.get(watch_key) or 1


#: The attributes of `Tables` that can be iterated over at any time.
SMALL_TABLES = frozenset(
    name for name, kind in get_annotations(Lookups, format=Format.STRING).items() if kind.startswith("SmallTable")
)
