"""Describes the state of a migration, and its next step, for `rostra migrate status`."""

from rostra.mesh.fields import Json
from rostra.server.migration.coordinator import Coordinator
from rostra.server.migration.steps import bypass_problems
from rostra.server.state.transfer.migration import (
    FINAL,
    FOLLOWING,
    WRITING_BEHIND,
)
from rostra.wire.values.text import first_lines

SHOWN_MAX = 100


def shortened(lines: list[str]) -> list[str]:
    return first_lines(list(dict.fromkeys(lines)), SHOWN_MAX)


def status_of(coordinator: Coordinator) -> Json:
    row = coordinator.writer.row
    hosts = coordinator.hosts
    problems = [*coordinator.errors.values(), *hosts.silent()]
    if row.phase != FINAL:
        problems += [*hosts.problems(), *coordinator.differences(), *bypass_problems(row.bypassed)]
    if row.phase in (WRITING_BEHIND, FINAL):
        problems += hosts.not_fronted()
    lag_s = coordinator.lag_s
    return {
        "Phase": row.phase,
        "Home": "consul" if coordinator.phase.is_consul_home else "rostra",
        "Consul": row.addresses,
        "LagSeconds": None if lag_s is None or row.phase == FINAL else round(lag_s, 1),
        "Keys": len(coordinator.node.tables.kv.rows),
        "Sessions": len(coordinator.node.tables.sessions.rows),
        "Hosts": list(hosts.shown()),
        "HostsLeft": hosts.left(),
        "ConsulOnlyHosts": hosts.consul_only(),
        "Problems": shortened(problems),
        "Bypassed": row.bypassed,
        "NextStep": "Resolve the problems." if problems else _next_step(coordinator),
    }


def _next_step(coordinator: Coordinator) -> str:
    phase = coordinator.phase
    if phase.holds_writes:
        return "Wait: the home is changing."
    if phase.phase == FINAL:
        return "Run `rostra migrate retire` on each host that is left, Consul's servers last."
    if coordinator.lag_s is None:
        return "Wait for the first copy."
    if phase.phase == FOLLOWING:
        if coordinator.hosts.left():
            return "Run `rostra migrate front` on each host that is left."
        return "Run `rostra migrate cut-over`."
    if any(coordinator.hosts.sidecars_left()):
        return "Move the remaining sidecars with `rostra migrate sidecar` or `grpc`, or return with `go-back`."
    return "Run `rostra migrate finalize`, or return with `rostra migrate go-back`."
