"""Compare a scripted exchange through the mesh with the direct one."""

from collections.abc import Callable
from typing import NamedTuple

from tests.programs.applications import scripts
from tests.programs.applications.players import Body, Exchange
from tests.programs.applications.scripts import Script

#: Envoy responds with 507 if it would repeat a request with a larger body.
_RETRY_BODY_BYTES = 1 << 20


class Outcome(NamedTuple):
    """The result at both ends. `requests` has the body that each run of the handler received."""

    status: int
    response: Body | None
    requests: tuple[Body, ...]
    hangs: bool


class Case(NamedTuple):
    path: str
    script: Script
    direct: Outcome
    mesh: Outcome

    def differs_only_in(self, *fields: str) -> bool:
        return self.mesh._replace(**{name: getattr(self.direct, name) for name in fields}) == self.direct

    @property
    def request_is_at_most_cut(self) -> bool:
        """Whether the handler ran at most once, with a prefix of the body."""
        return len(self.mesh.requests) <= 1 and all(map(_is_prefix, self.mesh.requests, self.direct.requests))


def outcome_of(exchange: Exchange) -> Outcome:
    """Omit the size of a body that its sender has reset. A reset discards bytes on a direct connection too."""
    script = exchange.script
    response = exchange.body
    requests = [run.body for run in exchange.runs]
    if script.resets and script.ending == scripts.ABORT and response:
        response = response._replace(size=0)
    if script.resets and script.ending == scripts.LEAVES_UPLOAD:
        requests = [body._replace(size=0) for body in requests]
    return Outcome(exchange.status, response, tuple(requests), exchange.hangs)


def _is_prefix(mesh: Body | None, direct: Body | None) -> bool:
    """Return whether a body is the direct one, or a part of it that does not look complete."""
    return mesh == direct or bool(mesh and direct and mesh.end == "cut" and mesh.size <= direct.size)


def _runs_max(script: Script) -> int:
    """Return how often a request may run if its connection is lost before a response."""
    return 2 if script.method in scripts.SAFE_METHODS else 1


def _is_no_response(case: Case) -> bool:
    repeats = [case.direct.requests * runs for runs in range(1, _runs_max(case.script) + 1)]
    return case.script.ending == scripts.CRASH and case.mesh.status == 503 and case.mesh.requests in repeats


def _is_early_close(case: Case) -> bool:
    closes_early = case.script.ending in (scripts.HALF_CLOSE, scripts.NO_WAIT)
    has_response = case.mesh.status == case.direct.status and _is_prefix(case.mesh.response, case.direct.response)
    return closes_early and (has_response or not case.mesh.status) and case.request_is_at_most_cut


def _is_early_response(case: Case) -> bool:
    are_prefixes = all(_is_prefix(body, whole) for body in case.mesh.requests for whole in case.direct.requests)
    has_run = are_prefixes and 1 <= len(case.mesh.requests) <= _runs_max(case.script)
    statuses = (503, 507) if case.script.upload_bytes > _RETRY_BODY_BYTES else (503,)
    is_lost = case.mesh.status in statuses and case.mesh.requests != case.direct.requests
    return case.script.ending == scripts.EARLY and has_run and (case.differs_only_in("requests") or is_lost)


def _is_aborted_message(case: Case) -> bool:
    if case.script.ending == scripts.LEAVES_UPLOAD:
        return case.differs_only_in("requests") and bool(case.mesh.requests) and case.request_is_at_most_cut
    is_cut = _is_prefix(case.mesh.response, case.direct.response)
    return case.script.ending == scripts.ABORT and case.differs_only_in("response") and is_cut


def _is_reset_without_length(case: Case) -> bool:
    script = case.script
    is_reset = script.ending == scripts.ABORT and script.resets and script.download_framing == "close"
    return is_reset and case.differs_only_in("response") and case.mesh.response == Body(0, "complete")


def _is_closed_websocket(case: Case) -> bool:
    if case.script.ending == scripts.SERVER_ENDS_TUNNEL:
        return case.differs_only_in("response") and bool(case.mesh.response) and case.mesh.response.end == "complete"
    ends = [body.end for body in case.mesh.requests]
    is_last = case.script.ending == scripts.CLIENT_ENDS_TUNNEL
    return is_last and case.differs_only_in("requests") and ends in (["complete"], ["cut"])


def _is_slow_head(case: Case) -> bool:
    is_limited = case.path in ("api", "ingress") and case.script.pause("request head").total_s > 30
    return is_limited and case.mesh.status in (408, 0) and not case.mesh.requests


#: Every permitted difference, by its row in `docs/reference/applications.md`.
PERMITTED: dict[str, Callable[[Case], bool]] = {
    "No response": _is_no_response,
    "Early close": _is_early_close,
    "Early response": _is_early_response,
    "Aborted message": _is_aborted_message,
    "Reset without a length": _is_reset_without_length,
    "Closed WebSocket": _is_closed_websocket,
    "Slow request headers": _is_slow_head,
}
