"""Select the instances of a subset that serve, by the rule in `conventions/serving.py`, and make endpoints of them."""

from collections.abc import Callable
from dataclasses import dataclass, field

from rostra.agent.cluster.interface import Row
from rostra.agent.views.api_json import instance_json
from rostra.agent.views.filter_fields import INSTANCE_FIELDS
from rostra.agent.views.prepared_query import chooser
from rostra.agent.views.tag_holds import query_selection, seen_by, tag_selection
from rostra.connect_proxy.snapshot import WEIGHT_MAX, Endpoint, SnapshotError
from rostra.mesh.fields import Json
from rostra.mesh.gateways import TERMINATING
from rostra.runtime.observability import log as _log
from rostra.runtime.observability.tracebacks import describe
from rostra.runtime.parsing.filter import compiled
from rostra.server.state.discovery.prepared_query import QueryRow
from rostra.server.state.engine.rows import CheckRow, NodeRow, ServiceRow
from rostra.wire.conventions.mesh_rule import DEFAULT_RULE, MeshRule
from rostra.wire.conventions.serving import worst_status

# Fields are read by position, for speed: a thousand instances have thousands of rows.
_STATUS = CheckRow._fields.index("status")
_CHECK_ID = CheckRow._fields.index("id")
_PROXY = ServiceRow._fields.index("proxy")
_KIND = ServiceRow._fields.index("kind")
_PORT = ServiceRow._fields.index("port")
_WEIGHT = ServiceRow._fields.index("weight_passing")
_WARNING_WEIGHT = ServiceRow._fields.index("weight_warning")
_SERVICE_ADDRESS = ServiceRow._fields.index("address")
_NODE_ADDRESS = NodeRow._fields.index("address")

_limited = _log.RateLimited(_log.get("agent.proxycfg"), 60.0)


@dataclass(frozen=True, slots=True)
class Subset:
    """A callable that converts a catalog row to an `Endpoint`, or to None if it is unhealthy or outside the subset.

    If `port` is set, the subset has only the instances whose proxy serves that named port.
    """

    filter: str = ""
    only_passing: bool = False
    port: str = ""
    ignored_checks: tuple[str, ...] = ()
    #: For a prepared query: its text, which makes equal subsets compare equal, and its row predicate.
    query: str = ""
    chooses: Callable[[Row], bool] | None = field(default=None, compare=False)
    #: Imported rows include terminating gateways, which apply the service's subsets themselves.
    passes_gateways: bool = False
    rule: MeshRule = DEFAULT_RULE
    tags: str | None = None  # the selection, see `tag_holds.py`

    @classmethod
    def of_query(cls, query: QueryRow | None, port: str, rule: MeshRule) -> Subset:
        """Return the subset that a prepared query selects, which is empty if there is no query."""
        if query is None:
            return cls(query="none", chooses=lambda row: False)
        ignored = tuple(query.ignore_check_ids or ())
        tags = query_selection(query.tags, by_metadata=bool(query.node_meta or query.service_meta))
        return cls("", query.only_passing, port, ignored, repr(query), chooser(query), rule=rule.lenient, tags=tags)

    @classmethod
    def of(cls, given: Json, rule: MeshRule = DEFAULT_RULE) -> Subset:
        """Return the subset for one value of a service resolver's `Subsets`."""
        expression = given.get("Filter", "")
        return cls(expression, "OnlyPassing" in given, rule=rule.lenient, tags=tag_selection((), expression))

    def __call__(self, row: Row) -> Endpoint | None:
        found = self.endpoint(row)
        return found if found and self.selects(row) else None

    def endpoint(self, row: Row) -> Endpoint | None:
        """Return the endpoint of an instance, or None if it does not serve or its address is invalid."""
        _, service, checks = row if self.tags is None else seen_by(self.tags, row)
        status = worst_status(check[_STATUS] for check in checks if check[_CHECK_ID] not in self.ignored_checks)
        if not self.rule.serves(status, service[_WARNING_WEIGHT], self.only_passing):
            return None
        return address_of(row, service[_WARNING_WEIGHT if status == "warning" else _WEIGHT])

    def selects(self, row: Row) -> bool:
        try:
            ports = (row[1][_PROXY] or {}).get("local_service_ports", ()) if self.port else ()
            if self.port and not any(one["name"].lower() == self.port for one in ports):
                return False
            if self.chooses is not None:
                return self.chooses(row)
            if self.passes_gateways and row[1][_KIND] == TERMINATING:
                return True
            return not self.filter or compiled(self.filter, INSTANCE_FIELDS)(instance_json(seen_by(self.tags, row)))
        except Exception as error:  # a hostile agent can register a row of any shape
            _limited.warn(
                "subset filter failed; it selects no instances", key="filter", filter=self.filter, why=describe(error)
            )
            return False


def address_of(row: Row, weight: int = 1) -> Endpoint | None:
    """Return the endpoint of an instance whatever its health, or None if its address is invalid."""
    node, service, _ = row
    try:
        return Endpoint(service[_SERVICE_ADDRESS] or node[_NODE_ADDRESS], service[_PORT], min(weight, WEIGHT_MAX))
    except SnapshotError:
        return None
