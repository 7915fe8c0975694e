"""The autopilot configuration, which controls how the leader manages the servers.

Names and defaults are Consul's. Times are whole milliseconds. An omitted setting has its default.
"""

from typing import ClassVar

from msgspec import Struct

from rostra.server.state.engine.resource import Resource, Table
from rostra.server.state.engine.rows import AutopilotRow
from rostra.server.state.engine.transaction import OperatorCommand, OperatorQuery, Tx, UnfilteredQuery, View
from rostra.wire.errors import BadRequest
from rostra.wire.own_server import OwnServer

#: The upper limit of times: a day.
MILLISECONDS_MAX = 86_400_000
#: The upper limit of counts: more servers or entries than there will be.
COUNT_MAX = 1 << 31


class SetAutopilot(Struct, OperatorCommand, frozen=True):
    """Replace the autopilot configuration.

    If `cas` is set, the write succeeds only if the stored `modify_index` equals it. That index is 0 until the
    configuration is first set.

    If `auto_admit_servers` is None, the stored value is kept. Consul's clients do not know that field, and would
    otherwise reset it whenever they write the configuration.
    """

    kind: ClassVar[str] = "operator.autopilot"
    #: A server gets every secret of the cluster, so a client must not be able to promote itself.
    own_server: ClassVar[OwnServer] = OwnServer(
        "AutoAdmitServers can only be set from a server's host: run the command there",
        lambda args: args.get("auto_admit_servers"),
    )
    cleanup_dead_servers: bool = True
    last_contact_threshold_ms: int = 200
    max_trailing_logs: int = 250
    min_quorum: int = 0
    server_stabilization_time_ms: int = 10_000
    auto_admit_servers: bool | None = None
    cas: int | None = None

    def problems(self) -> list[str]:
        """Return the errors in these settings that do not depend on the current ones."""
        bounds = {
            "last_contact_threshold_ms": MILLISECONDS_MAX,
            "max_trailing_logs": COUNT_MAX,
            "min_quorum": COUNT_MAX,
            "server_stabilization_time_ms": MILLISECONDS_MAX,
        }
        return [
            f"{name} must be between 0 and {most}"
            for name, most in bounds.items()
            if not 0 <= getattr(self, name) <= most
        ]

    def apply(self, tx: Tx) -> bool:
        """Return True if the configuration was set, or False if the compare-and-set fails."""
        for problem in self.problems():
            raise BadRequest(problem)
        table = tx.tables.autopilot
        old = table.get("")
        if self.cas is not None and self.cas != (old.modify_index if old is not None else 0):
            return False
        admit = self.auto_admit_servers
        if admit is None:
            admit = old is not None and old.auto_admit_servers
        row = AutopilotRow(
            self.cleanup_dead_servers,
            self.last_contact_threshold_ms,
            self.max_trailing_logs,
            self.min_quorum,
            self.server_stabilization_time_ms,
            admit,
            old.create_index if old is not None else tx.index,
            tx.index,
        )
        if old is None or row[:6] != old[:6]:
            tx.put(table, "", row)
            tx.invalidate("table:autopilot", "")
        return True


class Autopilot(Struct, OperatorQuery, UnfilteredQuery, frozen=True):
    """Query {"": AutopilotRow}. Until an operator sets the configuration, the row has the defaults and index 0."""

    kind: ClassVar[str] = "operator.autopilot"

    def keys(self, view: View) -> list[str]:
        view.reads("table:autopilot")
        return [""]

    def row(self, view: View, key: str) -> AutopilotRow | None:
        return (view.tables.autopilot.get("") or AutopilotRow()) if key == "" else None


class OperatorResource(Resource, commands=(SetAutopilot,), queries=(Autopilot,)):
    """The autopilot table: one row, once an operator has set it."""

    def declare(self) -> None:
        self.autopilot: Table[str, AutopilotRow] = Table("autopilot", AutopilotRow, key=lambda _: "", part="operator")
