"""`Tables`, the class that combines all resources (KV, catalog, sessions and so on) into one replicated state.

The contents of snapshots and the lists of commands and queries are all derived from its base classes.
"""

from __future__ import annotations

from rostra.server.state.acl import AclResource
from rostra.server.state.auth_method import AuthMethodResource
from rostra.server.state.authority import AuthorityResource
from rostra.server.state.ca import CaResource
from rostra.server.state.catalog import CatalogResource
from rostra.server.state.cluster import ClusterResource
from rostra.server.state.cluster_ca import ClusterCaResource
from rostra.server.state.config_entry import ConfigEntryResource
from rostra.server.state.coordinate import CoordinateResource
from rostra.server.state.departure import DepartureResource
from rostra.server.state.event import EventResource
from rostra.server.state.export_targets import ExportTargetResource
from rostra.server.state.exports import ExportResource
from rostra.server.state.gateway import GatewayResource
from rostra.server.state.health import HealthResource
from rostra.server.state.health_guard import GuardResource
from rostra.server.state.history.resource import HistoryResource
from rostra.server.state.imported import ImportResource
from rostra.server.state.independence import IndependenceResource
from rostra.server.state.intention import IntentionResource
from rostra.server.state.join_token import JoinTokenResource
from rostra.server.state.kv import KVResource
from rostra.server.state.kv_changes import KVChangesResource
from rostra.server.state.lineage import LineageResource
from rostra.server.state.link import LinkResource
from rostra.server.state.link_admission import LinkAdmissionResource
from rostra.server.state.link_identity import LinkIdentityResource
from rostra.server.state.link_peering import PeeringResource
from rostra.server.state.link_withdrawal import LinkWithdrawalResource
from rostra.server.state.local_override import LocalOverrideResource
from rostra.server.state.lock import LockResource
from rostra.server.state.mesh_gateway import MeshGatewayResource
from rostra.server.state.migration import MigrationResource
from rostra.server.state.operator import OperatorResource
from rostra.server.state.peer_catalog import PeerCatalogResource
from rostra.server.state.peer_intention import PeerIntentionResource
from rostra.server.state.prepared_query import QueryResource
from rostra.server.state.primary import PrimaryResource
from rostra.server.state.promotion import PromotionResource
from rostra.server.state.recovery_key import RecoveryKeyResource
from rostra.server.state.replication import ReplicationResource
from rostra.server.state.restore import ReplacementResource
from rostra.server.state.revoked import RevokedResource
from rostra.server.state.session import SessionResource
from rostra.server.state.site_trust import SiteTrustResource
from rostra.server.state.txn import TransactionResource


class Tables(
    KVResource,
    KVChangesResource,
    CatalogResource,
    HealthResource,
    SessionResource,
    IntentionResource,
    CaResource,
    ClusterResource,
    OperatorResource,
    EventResource,
    QueryResource,
    CoordinateResource,
    ReplacementResource,
    LockResource,
    TransactionResource,
    AclResource,
    AuthMethodResource,
    JoinTokenResource,
    RevokedResource,
    ClusterCaResource,
    ConfigEntryResource,
    GatewayResource,
    MeshGatewayResource,
    AuthorityResource,
    GuardResource,
    RecoveryKeyResource,
    LinkResource,
    LinkIdentityResource,
    LinkAdmissionResource,
    LinkWithdrawalResource,
    PeeringResource,
    ExportResource,
    PrimaryResource,
    ReplicationResource,
    LocalOverrideResource,
    PromotionResource,
    IndependenceResource,
    LineageResource,
    MigrationResource,
    ImportResource,
    PeerCatalogResource,
    ExportTargetResource,
    SiteTrustResource,
    PeerIntentionResource,
    HistoryResource,
    DepartureResource,
):
    """All replicated tables and their derived data."""
