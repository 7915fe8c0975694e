"""`rostra traffic shift|status|rollback|fault`: canary releases and fault injection through configuration entries.

Splitters are written with check-and-set, so concurrent changes are detected. A splitter's `Meta` stores the weights
that a rollback restores.
"""

import json
import math
import re
import time
from datetime import UTC, datetime, timedelta

from rostra.cli.api import ApiError, Client, Json, path
from rostra.cli.command import FORMAT, Call, Command, Flag, did_you_mean
from rostra.cli.commands.service_mesh.mesh import healthy
from rostra.cli.errors import Failed, UsageError
from rostra.cli.output import columns, note, progress, say, warn
from rostra.mesh.rollout import Bounds, Callers, Window, is_leg, is_significant, shifted
from rostra.wire.errors import BadRequest
from rostra.wire.values.shell import shell_words

_BEFORE = "rostra-before"
_LOOK_S = 0.5
#: The shift stops undecided after this many consecutive windows with too few requests.
_QUIET_MAX = 3
#: The other subsets need this many responses in a step to replace the larger baseline of an earlier step.
_BASELINE_MIN = 100
_NO_COUNTS: Json = {"Counts": []}


class _Splitter:
    """The service-splitter entry of one service, as last read or written."""

    def __init__(self, client: Client, service: str) -> None:
        self._client = client
        self.service = service
        self._path = path("config", "service-splitter", service)
        self.entry: Json = client.find(self._path) or {"Kind": "service-splitter", "Name": service, "Splits": []}

    @property
    def splits(self) -> list[Json]:
        return list(self.entry["Splits"])

    def write(self, splits: list[Json], before: list[Json] | None) -> None:
        """Write new splits to the service-splitter entry. Raises Failed if someone else has changed the entry.

        The parameter `before` holds the splits that a rollback will restore. Their weights are stored in the entry's
        `Meta`.
        """
        meta = {key: value for key, value in self.entry.get("Meta", {}).items() if key != _BEFORE}
        meta |= {_BEFORE: json.dumps(self.weights(before), separators=(",", ":"))} if before else {}
        wanted = self.entry | {"Splits": splits, "Meta": meta}
        done = self._client.put(path("config"), wanted, {"cas": str(self.entry.get("ModifyIndex", 0))})
        self.entry = self._client.find(self._path) or {"Splits": []}
        if done.text != "true" or self.weights(self.splits) != self.weights(splits):
            raise Failed(f"the splitter of {self.service} was changed by someone else; it was left as it is")
        say(f"{self.service}: " + ", ".join(f"{w:g}% {leg}" for leg, w in self.weights(splits).items()))

    def roll_back(self) -> None:
        try:
            before = dict(json.loads(self.entry["Meta"][_BEFORE]))
        except KeyError, ValueError, TypeError:
            raise Failed(f"there is no shift of {self.service} to roll back") from None
        self.write([one | {"Weight": before.get(self.leg(one), 0)} for one in self.splits], None)

    def weights(self, splits: list[Json]) -> dict[str, float]:
        return {self.leg(one): one["Weight"] for one in splits}

    def leg(self, split: Json) -> str:
        other = split.get("Service", self.service).lower() != self.service.lower() and f"of {split['Service']}"
        return " ".join(filter(None, (split.get("ServiceSubset", "(default)"), other)))


def _shift(call: Call) -> int:
    if len(call.args) != 3:
        raise UsageError("expected a service, a subset and a percentage, such as: web v2 10%")
    service = call.args[0]
    subset = call.args[1]
    goal = _percent(call.args[2], "the percentage")
    step = _percent(call["step"], "-step") if call["auto"] else 100
    bounds = Bounds(_percent(call["max-error"], "-max-error"), 1000 * call["max-latency"], call["min-requests"])
    if not step or call["every"] < 1:
        raise UsageError("-step must be above 0, and -every at least 1s")
    if not call["auto"] and (given := [flag.name for flag in _SHIFT[2:] if flag.name in call.given]):
        raise UsageError(f"-{given[0]} requires -auto")
    splitter = _Splitter(call.client, service)
    base, before = _beginning(call, splitter, subset, goal)
    now = sum(one["Weight"] for one in before if is_leg(one, service, subset))
    number = 0
    baseline = Window()
    steps = max(1, math.ceil(round((goal - now) / step, 6)))
    while True:
        number += 1
        now = min(goal, round(now + step, 2))
        try:
            splits = shifted(base, service, subset, now)
        except BadRequest as error:
            raise Failed(error.message) from None
        if splitter.weights(splits) != splitter.weights(splitter.splits):
            splitter.write(splits, before)
        else:  # repeating a command must not overwrite the rollback weights
            say(f"{service}: {subset} has {now:g}% already")
        label = f"step {number} of {steps}"
        if call["auto"] and now:
            status, baseline = _watch(call, splitter, subset, bounds, label, baseline, is_first=number == 1)
            if status:
                return status
        if now == goal:
            return 0


def _beginning(call: Call, splitter: _Splitter, subset: str, goal: float) -> tuple[list[Json], list[Json]]:
    """Validate a traffic shift, and return two lists of splits.

    The first list gives the proportions in which the remaining traffic is divided. The second is restored by a
    rollback.
    """
    service = splitter.service
    source = call["from"]
    resolver = call.client.find(path("config", "service-resolver", service)) or {}
    if not resolver:
        _require_service(call.client, service)
        raise Failed(f"{service} has no subsets: define them in a service-resolver entry")
    subsets = resolver.get("Subsets", {})
    for name in filter(None, (subset, source)):
        if name not in subsets:
            raise Failed(f"the service-resolver of {service} has no subset {name}{did_you_mean(name, subsets)}")
    if goal and not healthy(call, {"Service": service, "ServiceSubset": subset, "Subset": subsets[subset]}):
        raise Failed(
            f"{subset} of {service} has no healthy instance; `rostra explain service {shell_words(service)}` says why"
        )
    if splitter.splits:
        return shifted(splitter.splits, service, source, 100) if source else splitter.splits, splitter.splits
    others = [name for name in subsets if name != subset]
    source = source or resolver.get("DefaultSubset") or (others[0] if len(others) == 1 else "")
    if source in ("", subset):
        raise Failed(f"cannot tell which subset of {service} gets the remaining traffic: name it with -from")
    first = [{"ServiceSubset": source, "Weight": 100}]
    return first, first


def _watch(
    call: Call, splitter: _Splitter, subset: str, bounds: Bounds, step: str, baseline: Window, *, is_first: bool
) -> tuple[int, Window]:
    """Observe one step of a canary. Return an exit status, and the baseline for the next step.

    The status is 0 if it passed, 2 after a rollback, or 3 if there were too few requests. The baseline is the traffic
    of the other subsets in the latest step in which they had enough.
    """
    window = Window()
    others = Window()
    is_alone = all(is_leg(one, splitter.service, subset) for one in splitter.splits if one["Weight"])
    callers = Callers(subset)
    last = _counts(call.client, splitter.service) or _NO_COUNTS
    # Ignore the subset's traffic between those reports and this shift.
    stale = last["Counts"] if is_first else []
    for extension in range(_QUIET_MAX):
        ends = time.monotonic() + call["every"]
        is_over = False
        while not is_over:
            left = f"{max(0, ends - time.monotonic()):.0f}s left"
            waits = f", extended until {bounds.requests_min} requests" * bool(extension)
            progress(f"{subset}, {step}, {left}{waits}: {window}")
            time.sleep(_LOOK_S)
            if counts := _counts(call.client, splitter.service):
                before = last | {"Counts": [row for row in last["Counts"] if row not in stale]}
                callers.add(before, counts)
                window = window.plus(before["Counts"], counts["Counts"], subset)
                for other in {row["Subset"] for row in counts["Counts"]} - {subset}:
                    others = others.plus(before["Counts"], counts["Counts"], other)
                if not is_alone and others.responses >= min(baseline.responses, _BASELINE_MIN):
                    baseline = others
                last = counts
            is_over = time.monotonic() >= ends
            excess = bounds.excess_of_403s(window, baseline)
            why = bounds.broken_by(window, is_over=is_over)
            if not why and is_over and is_significant(window, baseline):
                why = excess
            if why:
                say(f"{subset} is rolled back: {why}", *(f"  {line}" for line in callers.lines()))
                splitter.roll_back()
                return 2, baseline
        is_chance = baseline.forbidden > 0 and extension == _QUIET_MAX - 1
        if counts and window.requests >= bounds.requests_min and (not excess or is_chance):
            say(f"{subset} passed {step}: {window}", *(f"  {line}" for line in callers.lines()))
            return 0, baseline
    why = f"{subset} got {window.requests} requests, and -min-requests is {bounds.requests_min}"
    note(
        f"Stopped at {step}: {excess or why}.",
        *(f"  {line}" for line in callers.lines()),
        f"The weights stay as they are. To undo them, run: rostra traffic rollback {shell_words(splitter.service)}",
    )
    return 3, baseline


def _counts(client: Client, service: str) -> Json | None:
    """Return a service's request counts.

    Return None if no counts have been reported yet. Also return None if they are temporarily unavailable, as during an
    election or an agent restart.
    """
    try:
        found: Json = client.get(path("connect", "traffic", service))
    except Failed as error:
        if isinstance(error, ApiError) and error.code < 500:
            raise
        return None
    return found if found["Counts"] else None


def _status(call: Call) -> None:
    splitter = _Splitter(call.client, service := _service(call))
    if not splitter.splits:
        _warn_if_unknown(call.client, service)
    before = _counts(call.client, service)
    if splitter.splits and not before:  # agents report once a second, from the first shift on
        time.sleep(2)
        before = _counts(call.client, service)
    if before:
        progress(f"Measuring for {call['for']:g}s")
        time.sleep(call["for"])
    before = before or _NO_COUNTS
    after = _counts(call.client, service) or _NO_COUNTS
    legs = list[Json]()
    for leg, weight in splitter.weights(splitter.splits).items():
        window = Window().plus(before["Counts"], after["Counts"], leg)
        callers = Callers(leg)
        callers.add(before, after)
        times = {f"P{p}Ms": round(window.latency_ms(p / 100), 1) for p in (50, 99)}
        counts = {"Requests": window.requests, "Failures": window.failures}
        legs.append({"Subset": leg, "Weight": weight} | counts | times | {"Denied": callers.denied.total()})
    until = (call.client.find(path("config", "fault-injection", service)) or {}).get("Until")
    until = until if until and datetime.fromisoformat(until) > datetime.now(UTC) else None
    if call.print_if_json({"Legs": legs, "FaultsUntil": until}):
        return
    if legs:
        say(columns([list(legs[0]), *([*map(str, leg.values())] for leg in legs)]))
        hosts = len({row["Node"] for row in after["Counts"]})
        measured = f"Last {call['for']:g} s, measured by callers on {hosts} host{'s' * (hosts != 1)}"
        say(measured if hosts else f"No caller has reported requests to {service}")
    else:
        say(f"{service} has no splitter")
    if until:
        say(f"Faults are injected until {until}")


def _rollback(call: Call) -> None:
    splitter = _Splitter(call.client, service := _service(call))
    if not splitter.splits:
        _require_service(call.client, service)
    splitter.roll_back()


def _fault(call: Call) -> None:
    client = call.client
    service = _service(call)
    entry_path = path("config", "fault-injection", service)
    if call["stop"]:
        if client.find(entry_path) is None:
            _warn_if_unknown(client, service)
        client.put(entry_path, method="DELETE")
        return say(f"No faults are injected into {service}")
    if not (call["delay"] or call["abort"]) or not 1 <= call["for"] <= 7 * 86400:
        raise UsageError("give -delay, -abort or both, and a duration from 1s to 168h with -for")
    _require_service(client, service)
    if client.get(path("discovery-chain", service))["Chain"]["Protocol"] == "tcp":
        raise Failed(
            f'{service} uses tcp, and fault injection needs HTTP: set Protocol = "http" in its service-defaults'
        )
    if not healthy(call, {"Service": service, "Subset": {}}):
        raise Failed(f"{service} has no healthy instance in the mesh, and only its own proxies inject faults")
    percent = _percent(call["percent"], "-percent")
    until = datetime.now(UTC) + timedelta(seconds=call["for"] + 1)
    fault = {"Delay": round(call["delay"] * 1e9), "Abort": call["abort"], "Percentage": percent}
    fault |= {"Sources": call["source"], "Match": {"HTTP": {"PathPrefix": call["path"]}}}
    entry = {"Kind": "fault-injection", "Name": service, "Faults": [fault], "Until": f"{until:%Y-%m-%dT%H:%M:%SZ}"}
    client.put(path("config"), entry)
    return say(
        f"Injecting the fault into {percent:g}% of the matching requests to {service} until {entry['Until']}."
        " Use -stop to end it sooner."
    )


def _require_service(client: Client, service: str) -> None:
    """Raise Failed unless the service is in the catalog, or a resolver or router defines it as a virtual service."""
    names = client.get(path("catalog", "services"))
    if service.lower() not in map(str.lower, names) and not any(
        client.find(path("config", kind, service)) for kind in ("service-resolver", "service-router")
    ):
        raise Failed(f"no such service: {service}{did_you_mean(service, names)}")


def _warn_if_unknown(client: Client, service: str) -> None:
    """Point out a possible typo. It is no error: a service leaves the catalog with its last instance."""
    try:
        _require_service(client, service)
    except Failed as error:
        warn(error.message)


def _service(call: Call) -> str:
    if not call.args or not call.args[0]:
        raise UsageError("expected the name of a service")
    return call.args[0]


def _percent(text: str, what: str) -> float:
    found = re.fullmatch(r"([0-9]{1,3}(?:\.[0-9]{1,2})?)%?", text)
    if found is None or float(found[1]) > 100:
        raise UsageError(f'{what} is "{text}"; it must be from 0% to 100%, in steps of 0.01')
    return float(found[1])


_SHIFT = (
    Flag(
        "from",
        "Subset that gets the remaining traffic. Default: the other splits, the DefaultSubset,"
        " or the only other subset.",
    ),
    Flag(
        "auto", "Shift in steps, and roll back if the subset exceeds a limit. A decrease is made in one step.", "switch"
    ),
    Flag("step", "With -auto: percentage added in each step. Default: 10.", default="10"),
    Flag("every", "With -auto: how long each step is observed. Default: 5m.", "duration", 300.0),
    Flag("max-error", "With -auto: maximum error rate. Denied requests do not count. Default: 1%.", default="1"),
    Flag("max-latency", "With -auto: maximum 99th percentile latency. Default: no limit.", "duration", 0.0),
    Flag(
        "min-requests",
        "With -auto: requests needed to pass a step. With fewer, it still rolls back once 5 have failed"
        " and the error rate is above twice -max-error. Default: 100.",
        "whole",
        100,
    ),
)
_AUTO = """With -auto, the command must keep running. If it is interrupted, the weights stay as they are.
Exit status: 2 if it rolled back, 3 if it stopped because the subset got too few requests."""
_FAULT = (
    Flag("delay", "Delay the requests by this duration.", "duration", 0.0),
    Flag("abort", "Respond with this HTTP status, from 200 to 599, instead of calling the service.", "whole"),
    Flag("percent", "Percentage of the matching requests to affect. Default: 100.", default="100"),
    Flag("for", "How long to inject the fault, from 1s to 168h. Required unless -stop.", "duration", 0.0),
    Flag("source", "Affect only requests from this service. Repeatable.", "texts"),
    Flag("path", "Affect only requests whose path has this prefix."),
    Flag("stop", "Stop injecting faults now.", "switch"),
)
_STATUS = (Flag("for", "How long to measure. Default: 3s.", "duration", 3.0), FORMAT)
_REPLACES = "Replaces the service's fault-injection entry."
_EXAMPLES = {
    "shift": "rostra traffic shift api v2 10%\nrostra traffic shift api v2 100% -auto -step 25 -every 1m",
    "status": "rostra traffic status api -for 10s",
    "rollback": "rostra traffic rollback api",
    "fault": "rostra traffic fault api -delay 2s -percent 5 -for 10m",
}

COMMANDS = {
    name: Command(
        f"traffic {name} {arguments} [options]",
        summary,
        run,
        flags,
        "server",
        text,
        len(arguments.split()),
        example=_EXAMPLES[name],
    )
    for name, arguments, summary, run, flags, text in (
        (
            "shift",
            "SERVICE SUBSET PERCENT",
            "Send a percentage of a service's requests to a subset",
            _shift,
            _SHIFT,
            _AUTO,
        ),
        ("status", "SERVICE", "Show the weight, errors and latency of each subset", _status, _STATUS, ""),
        ("rollback", "SERVICE", "Restore the weights from before the last shift", _rollback, (), ""),
        ("fault", "SERVICE", "Delay or fail a service's requests for a limited time", _fault, _FAULT, _REPLACES),
    )
}
