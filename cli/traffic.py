"""`rostra traffic shift|status|rollback|fault`: canaries and rehearsals, as writes of ordinary entries.

Each write is a check-and-set, so two people cannot undo each other unnoticed. The splitter's `Meta` keeps the weights
to which a rollback returns.
"""

from __future__ import annotations

import json
import re
import time
from datetime import UTC, datetime, timedelta
from typing import Any

from rostra.cli.api import ApiError, Client, path
from rostra.cli.command import FORMAT, Call, Command, Flag, did_you_mean
from rostra.cli.errors import Failed, UsageError
from rostra.cli.mesh import healthy
from rostra.cli.output import columns, note, progress, say
from rostra.mesh.rollout import Bounds, Window, is_leg, shifted
from rostra.wire.errors import BadRequest

Json = dict[str, Any]

_BEFORE = "rostra-before"
_LOOK_S = 0.5
#: Windows in a row with too few requests, after which nothing is decided.
_QUIET_MAX = 3


class _Splitter:
    """That of one service, as it was read or written last."""

    def __init__(self, client: Client, service: str) -> None:
        self._client, self.service = client, service
        self._path = path("config", "service-splitter", service)
        self.entry: Json = client.find(self._path) or {"Kind": "service-splitter", "Name": service, "Splits": []}

    @property
    def splits(self) -> list[Json]:
        return list(self.entry["Splits"])

    def write(self, splits: list[Json], before: list[Json] | None) -> None:
        """Raises Failed where somebody else has changed it."""
        meta = {key: value for key, value in self.entry.get("Meta", {}).items() if key != _BEFORE}
        meta |= {_BEFORE: json.dumps(self.weights(before), separators=(",", ":"))} if before else {}
        wanted = self.entry | {"Splits": splits, "Meta": meta}
        done = self._client.put(path("config"), wanted, {"cas": str(self.entry.get("ModifyIndex", 0))})
        self.entry = self._client.find(self._path) or {"Splits": []}
        if done.text != "true" or self.weights(self.splits) != self.weights(splits):
            raise Failed(f"somebody else has changed the splitter of {self.service}; it stays as they left it")
        say(f"{self.service}: " + ", ".join(f"{w:g}% {leg}" for leg, w in self.weights(splits).items()))

    def roll_back(self) -> None:
        try:
            before = dict(json.loads(self.entry["Meta"][_BEFORE]))
        except (KeyError, ValueError, TypeError):
            raise Failed(f"there is no shift of {self.service} to roll back") from None
        self.write([one | {"Weight": before.get(self.leg(one), 0)} for one in self.splits], None)

    def weights(self, splits: list[Json]) -> dict[str, float]:
        return {self.leg(one): one["Weight"] for one in splits}

    def leg(self, split: Json) -> str:
        other = split.get("Service", self.service).lower() != self.service.lower() and f"of {split['Service']}"
        return " ".join(filter(None, (split.get("ServiceSubset", "(default)"), other)))


def _shift(call: Call) -> int:
    if len(call.args) != 3:
        raise UsageError("name a service, a subset and a share, such as: web v2 10%")
    service, subset, goal = call.args[0], call.args[1], _percent(call.args[2], "the share")
    step = _percent(call["step"], "-step") if call["auto"] else 100
    bounds = Bounds(_percent(call["max-error"], "-max-error"), 1000 * call["max-latency"], call["min-requests"])
    if not step or call["every"] < 1:
        raise UsageError("-step must be above 0, and -every at least 1s")
    if not call["auto"] and (given := [flag.name for flag in _SHIFT[2:] if flag.name in call.given]):
        raise UsageError(f"-{given[0]} counts only with -auto")
    splitter = _Splitter(call.client, service)
    base, before = _beginning(call, splitter, subset, goal)
    now = sum(one["Weight"] for one in before if is_leg(one, service, subset))
    is_first = True
    while True:
        now = min(goal, round(now + step, 2))
        try:
            splits = shifted(base, service, subset, now)
        except BadRequest as error:
            raise Failed(error.message) from None
        if splitter.weights(splits) != splitter.weights(splitter.splits):
            splitter.write(splits, before)
        else:  # to repeat a command must not cost the way back
            say(f"{service}: {subset} has {now:g}% already")
        if call["auto"] and now and (status := _watch(call, splitter, subset, bounds, is_first=is_first)):
            return status
        if now == goal:
            return 0
        is_first = False


def _beginning(call: Call, splitter: _Splitter, subset: str, goal: float) -> tuple[list[Json], list[Json]]:
    """The splits whose proportions count, and those to which a rollback returns."""
    service, source = splitter.service, call["from"]
    resolver = call.client.find(path("config", "service-resolver", service)) or {}
    subsets = resolver.get("Subsets", {})
    for name in filter(None, (subset, source)):
        if name not in subsets:
            raise Failed(f"the service-resolver of {service} has no subset {name}{did_you_mean(name, subsets)}")
    if goal and not healthy(call, {"Service": service, "ServiceSubset": subset, "Subset": subsets[subset]}):
        raise Failed(f"{subset} of {service} has no healthy instance; `rostra explain service {service}` says why")
    if splitter.splits:
        return shifted(splitter.splits, service, source, 100) if source else splitter.splits, splitter.splits
    others = [name for name in subsets if name != subset]
    source = source or resolver.get("DefaultSubset") or (others[0] if len(others) == 1 else "")
    if source in ("", subset):
        raise Failed(f"which subset of {service} gets the rest? Name it with -from")
    first = [{"ServiceSubset": source, "Weight": 100}]
    return first, first


def _watch(call: Call, splitter: _Splitter, subset: str, bounds: Bounds, *, is_first: bool) -> int:
    """0 where the subset has stood a window. A window with too few requests goes on."""
    window, last = Window(), _counts(call.client, splitter.service) or []
    stale = last if is_first else []  # what the subset did between those reports and this shift is not its record
    for _ in range(_QUIET_MAX):
        ends, is_over = time.monotonic() + call["every"], False
        while not is_over:
            time.sleep(_LOOK_S)
            if counts := _counts(call.client, splitter.service):
                window, last = window.plus([row for row in last if row not in stale], counts, subset), counts
            is_over = time.monotonic() >= ends
            progress(f"{subset}: {window}")
            if why := bounds.broken_by(window, is_over=is_over):
                say(f"{subset} is rolled back: {why}")
                splitter.roll_back()
                return 2
        if counts and window.requests >= bounds.requests_min:
            say(f"{subset} is good: {window}")
            return 0
    note(
        f"stopped: {window.requests} requests to {subset} were counted, and it takes {bounds.requests_min} to judge it"
    )
    return 3


def _counts(client: Client, service: str) -> list[Json] | None:
    """None during an election, or a restart of the agent."""
    try:
        return list(client.get(path("connect", "traffic", service))["Counts"])
    except Failed as error:
        if isinstance(error, ApiError) and error.code < 500:
            raise
        return None


def _status(call: Call) -> None:
    splitter = _Splitter(call.client, service := _service(call))
    before = _counts(call.client, service) or []
    if splitter.splits and not before:  # agents report once a second, from the first shift on
        time.sleep(2)
        before = _counts(call.client, service) or []
    time.sleep(call["for"] if before else 0)
    after, legs = _counts(call.client, service) or [], []
    for leg, weight in splitter.weights(splitter.splits).items():
        window = Window().plus(before, after, leg)
        times = {f"P{p}Ms": round(window.latency_ms(p / 100), 1) for p in (50, 99)}
        legs.append({"Subset": leg, "Weight": weight, "Requests": window.requests, "Failures": window.failures} | times)
    until = (call.client.find(path("config", "fault-injection", service)) or {}).get("Until")
    until = until if until and datetime.fromisoformat(until) > datetime.now(UTC) else None
    if not call.said_as_json({"Legs": legs, "FaultsUntil": until}):
        rows = [[*map(str, leg.values())] for leg in legs]
        say(columns([list(legs[0]), *rows]) if legs else f"{service} has no splitter")
        if legs:
            say(f"In {call['for']:g}s, as the callers of {len({row['Node'] for row in after})} hosts have counted")
        if until:
            say(f"Faults are injected until {until}")


def _rollback(call: Call) -> None:
    _Splitter(call.client, _service(call)).roll_back()


def _fault(call: Call) -> None:
    client, service = call.client, _service(call)
    if call["stop"]:
        client.put(path("config", "fault-injection", service), method="DELETE")
        return say(f"No faults are injected into {service}")
    if not (call["delay"] or call["abort"]) or not 1 <= call["for"] <= 7 * 86400:
        raise UsageError("give -delay, -abort or both, and with -for how long it lasts: from 1s to 168h")
    if client.get(path("discovery-chain", service))["Chain"]["Protocol"] == "tcp":
        raise Failed(
            f'{service} speaks tcp, and faults are for requests: set Protocol = "http" in its service-defaults'
        )
    if not healthy(call, {"Service": service, "Subset": {}}):
        raise Failed(f"{service} has no healthy instance in the mesh, and only its own proxies inject faults")
    percent, until = _percent(call["percent"], "-percent"), datetime.now(UTC) + timedelta(seconds=call["for"] + 1)
    fault = {"Delay": round(call["delay"] * 1e9), "Abort": call["abort"], "Percentage": percent}
    fault |= {"Sources": call["source"], "Match": {"HTTP": {"PathPrefix": call["path"]}}}
    entry = {"Kind": "fault-injection", "Name": service, "Faults": [fault], "Until": f"{until:%Y-%m-%dT%H:%M:%SZ}"}
    client.put(path("config"), entry)
    return say(
        f"{percent:g}% of those requests to {service} meet the fault until {entry['Until']}; -stop ends it sooner"
    )


def _service(call: Call) -> str:
    if not call.args or not call.args[0]:
        raise UsageError("name a service")
    return call.args[0]


def _percent(text: str, what: str) -> float:
    found = re.fullmatch(r"([0-9]{1,3}(?:\.[0-9]{1,2})?)%?", text)
    if found is None or float(found[1]) > 100:
        raise UsageError(f'{what} is "{text}"; it must be from 0% to 100%, in steps of 0.01')
    return float(found[1])


_SHIFT = (
    Flag("from", "The subset that gets all the rest. Default: the other legs, or the DefaultSubset."),
    Flag("auto", "Go there in steps, and back where the subset fares badly.", "switch"),
    Flag("step", "Percent of each step. Default: 10.", default="10"),
    Flag("every", "How long each step is watched. Default: 5m.", "duration", 300.0),
    Flag("max-error", "So many of its requests may fail. Default: 1%.", default="1"),
    Flag("max-latency", "So long its 99th percentile may be. Default: any.", "duration", 0.0),
    Flag("min-requests", "So many it takes to judge a step. Default: 100.", "whole", 100),
)
_AUTO = """With -auto this command decides, so it has to keep running; where it is ended, the weights stay.
Exit status 2: it has rolled back. 3: it has stopped, for too few requests were counted."""
_FAULT = (
    Flag("delay", "Requests wait so long.", "duration", 0.0),
    Flag("abort", "They are answered with this status.", "whole"),
    Flag("percent", "So many of them. Default: 100.", default="100"),
    Flag("for", "How long it lasts. Required.", "duration", 0.0),
    Flag("source", "Only requests of this service. Repeatable.", "texts"),
    Flag("path", "Only those whose path begins so."),
    Flag("stop", "End it now.", "switch"),
)
_STATUS = (FORMAT, Flag("for", "How long requests are counted. Default: 3s.", "duration", 3.0))
_REPLACES = "It replaces the fault-injection entry of that service."

COMMANDS = {
    name: Command(
        f"traffic {name} {takes} [options]", summary, run, flags, "server", text, len(takes.split()), mixes=True
    )
    for name, takes, summary, run, flags, text in (
        ("shift", "SERVICE SUBSET PERCENT", "Gives a subset a share of the requests", _shift, _SHIFT, _AUTO),
        ("status", "SERVICE", "Shows weights, errors and latency of its subsets", _status, _STATUS, ""),
        ("rollback", "SERVICE", "Returns to the weights before the last shift", _rollback, (), ""),
        ("fault", "SERVICE", "Delays or fails its requests for a while", _fault, _FAULT, _REPLACES),
    )
}
