"""`Tables`, the class that combines all resources (KV, catalog, sessions and so on) into one replicated state.

The contents of snapshots and the lists of commands and queries are all derived from its base classes.
"""

from rostra.server.state.access.acl import AclResource
from rostra.server.state.access.auth_method import AuthMethodResource
from rostra.server.state.discovery.catalog import CatalogResource
from rostra.server.state.discovery.coordinate import CoordinateResource
from rostra.server.state.discovery.event import EventResource
from rostra.server.state.discovery.health import HealthResource
from rostra.server.state.discovery.health_guard import GuardResource
from rostra.server.state.discovery.prepared_query import QueryResource
from rostra.server.state.federation.exports import ExportResource
from rostra.server.state.federation.imported import ImportResource
from rostra.server.state.federation.independence import IndependenceResource
from rostra.server.state.federation.lineage import LineageResource
from rostra.server.state.federation.link import LinkResource
from rostra.server.state.federation.link_admission import LinkAdmissionResource
from rostra.server.state.federation.link_identity import LinkIdentityResource
from rostra.server.state.federation.link_peering import PeeringResource
from rostra.server.state.federation.link_withdrawal import LinkWithdrawalResource
from rostra.server.state.federation.local_override import LocalOverrideResource
from rostra.server.state.federation.mesh_gateway import MeshGatewayResource
from rostra.server.state.federation.peer_catalog import PeerCatalogResource
from rostra.server.state.federation.primary import PrimaryResource
from rostra.server.state.federation.promotion import PromotionResource
from rostra.server.state.federation.replication import ReplicationResource
from rostra.server.state.federation.site_trust import SiteTrustResource
from rostra.server.state.history.resource import HistoryResource
from rostra.server.state.key_value.kv import KVResource
from rostra.server.state.key_value.lock import LockResource
from rostra.server.state.key_value.session import SessionResource
from rostra.server.state.key_value.txn import TransactionResource
from rostra.server.state.membership.cluster import ClusterResource
from rostra.server.state.membership.cluster_ca import ClusterCaResource
from rostra.server.state.membership.departure import DepartureResource
from rostra.server.state.membership.failure import FailureResource
from rostra.server.state.membership.join_token import JoinTokenResource
from rostra.server.state.membership.operator import OperatorResource
from rostra.server.state.membership.revoked import RevokedResource
from rostra.server.state.mesh.authority import AuthorityResource
from rostra.server.state.mesh.ca import CaResource
from rostra.server.state.mesh.config_entry import ConfigEntryResource
from rostra.server.state.mesh.gateway import GatewayResource
from rostra.server.state.mesh.intention import IntentionResource
from rostra.server.state.mesh.peer_intention import PeerIntentionResource
from rostra.server.state.transfer.migration import MigrationResource
from rostra.server.state.transfer.recovery_key import RecoveryKeyResource
from rostra.server.state.transfer.restore import ReplacementResource


class Tables(
    KVResource,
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
    SiteTrustResource,
    PeerIntentionResource,
    HistoryResource,
    DepartureResource,
    FailureResource,
):
    """All replicated tables and their derived data."""
