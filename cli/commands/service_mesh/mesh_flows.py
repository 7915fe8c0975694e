"""`rostra mesh stat|top|edges|routes|tap`.

These commands report from the flow log, the record of the traffic that proxies have seen between services.
"""

import time
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any
from urllib.parse import quote

from rostra.acl.intention_marks import split_source
from rostra.cli.api import Json, path
from rostra.cli.command import FORMAT, Call, Command, Flag
from rostra.cli.output import as_json, clear_screen, columns, flush, joined, note, say, warn
from rostra.cli.times import api_time, period
from rostra.mesh.flows import OTHERS

FLOWS_PATH = path("connect", "flows")
_EVERY_S = 2.0
_TOP_ROWS = 20


def _percent(share: float | None) -> str:
    return "-" if share is None else f"{100 * share:.2f}%"


def _rate(per_s: float) -> str:
    return "<0.01" if 0 < per_s < 0.01 else f"{per_s:.2f}"


def _ms(value: float | None) -> str:
    if value is None:
        return "-"
    if value < 100:
        return f"{value:.1f}ms"
    return f"{value:.0f}ms"


#: The field and the formatter of each column. Other headings name fields that are shown unchanged.
_COLUMNS: dict[str, tuple[str, Callable[[Any], str]]] = {
    "SUCCESS": ("Success", _percent),
    "RPS": ("Rate", _rate),
    "EFFECTIVE_SUCCESS": ("Success", _percent),
    "EFFECTIVE_RPS": ("Rate", _rate),
    "ACTUAL_SUCCESS": ("ActualSuccess", _percent),
    "ACTUAL_RPS": ("ActualRate", _rate),
    **{f"P{p}": (f"P{p}Ms", _ms) for p in (50, 95, 99)},
    "SECURED": ("Secured", lambda is_so: "mTLS" if is_so else "NO"),
    "CUT": ("Cut", str),
    "REPEATED": ("Repeated", str),
    "DENIED_BY": ("DeniedBy", ", ".join),
    "LAST": ("Last", lambda at: f"{at[:19]}Z"),
}
#: Each command's summary, the fields that it groups by, and its stats columns.
_TABLES = {
    "stat": (
        "Show the success rate, request rate and latency of each service",
        "destination",
        "PROTOCOL SUCCESS RPS P50 P95 P99 DENIED CUT REPEATED",
    ),
    "top": (
        "Show the most frequent calls",
        "source,destination,method,route",
        "REQUESTS SUCCESS P50 P99 LAST CUT REPEATED",
    ),
    "edges": (
        "Show which services call each other, and which calls are denied",
        "source,destination",
        "SECURED SUCCESS RPS P99 DENIED DENIED_BY CUT REPEATED",
    ),
    "routes": (
        "Show the traffic of each route, with and without retries",
        "destination,method,route",
        "EFFECTIVE_SUCCESS EFFECTIVE_RPS ACTUAL_SUCCESS ACTUAL_RPS P50 P95 P99 DENIED CUT REPEATED",
    ),
}


def _show(name: str, call: Call) -> None:
    by = call["by"] or _TABLES[name][1]
    headings = list(dict.fromkeys([*by.upper().split(","), *_TABLES[name][2].split()]))
    times = {flag: api_time(flag, call[flag]) for flag in ("since", "until") if call[flag]}
    while True:
        answer = _ask(call, by=by, **times)
        if name == "top":
            answer["Flows"] = sorted(answer["Flows"], key=lambda row: -row["Requests"])[:_TOP_ROWS]
        if call["follow"]:
            clear_screen()
        if not call.print_if_json(answer):
            rows = answer["Flows"]
            is_wide = call.flags.get("wide")
            rows = _with_identities(call, rows) if is_wide else rows
            if not rows:
                say(f"no {'denied ' * call['denied']}traffic {period(call['since'], call['until'])}")
            elif call["explain"]:
                say(joined(line for row in rows for line in _explained(row, by, answer)))
            else:
                say(flow_table([*headings, *("CLIENT_ID", "SERVER_ID") * bool(is_wide)], rows))
                if limits := sorted({limit for row in rows for limit in row.get("LimitedBy", ())}):
                    note(f"Some calls reached a limit: {', '.join(limits)}. Use -explain to see which.")
        warn(*gaps_of(answer))
        if not call["follow"]:
            return
        flush()
        time.sleep(_EVERY_S)


def _tap(call: Call) -> None:
    by = "time,node,source,destination,subset,method,route,class,decision,rule"
    seen = set[str]()
    said = set[str]()
    while True:
        answer = _ask(call, by=by, since=call["since"], live="")
        rows = {repr(list(row.values())[: by.count(",") + 1]): row for row in answer["Flows"]}
        for row in (row for key, row in rows.items() if key not in seen):
            what = " ".join(filter(None, (row["Method"], row["Route"], row["Class"], _ms(row["MeanMs"]))))
            how = f"{row['Decision']} by {row['Rule']}" if row["Decision"] else f"tries={row['Tries']}"
            if row.get("LimitedBy"):
                how = f"stopped by the limit {', '.join(row['LimitedBy'])}"
            how += "".join(f" {mark.lower()}={row[mark]}" for mark in ("Cut", "Repeated") if row.get(mark))
            ends = f"{row['Source']} -> {'.'.join(filter(None, (row['Subset'], row['Destination'])))}"
            line = f"{row['Time'][11:19]} {row['Node']} {'in ' if row['Decision'] else 'out'} {ends} {what}"
            say(as_json(row, ensure_ascii=True) if call["format"] == "json" else f"{line} x{row['Requests']} {how}")
        for gap in set(gaps_of(answer)) - said:
            said.add(gap)
            warn(gap)
        if not call["follow"]:
            if not rows:
                note(f"no traffic in the last {call['since']}; use -follow to wait for some")
                note(_TAP_LIMIT)
            return
        seen = set(rows)
        flush()
        time.sleep(_EVERY_S / 2)


def _ask(call: Call, **query: str) -> Json:
    names = {"source": call["src"], "destination": call["dst"], "service": "".join(call.args)}
    query |= {key: name for key, name in names.items() if name} | {
        flag: "" for flag in ("denied", "local") if call[flag]
    }
    return dict(call.client.get(FLOWS_PATH, query))


def gaps_of(answer: Json, *, with_clocks: bool = True) -> Iterator[str]:
    """Yield a warning for each reason why flows may be missing from a response, or have wrong times."""
    if answer["Silent"]:
        why = "the agent is down, or has proxy.ledger_mb = 0"
        yield f"the flows of {', '.join(answer['Silent'])} are missing: {why}"
    if answer["Truncated"]:
        yield "some flows are missing: a host has lost them, or there are too many; narrow the query"
    if answer["FilteredByACLs"]:
        yield "flows may be missing: the token may not read all services, intentions and nodes"
    for node, skew_s in answer["Skew"].items() if with_clocks else ():
        yield f"the clock of {node} is {abs(skew_s):.0f} s {'ahead' if skew_s > 0 else 'behind'}; times are corrected"


def flow_table(headings: list[str], rows: list[Json]) -> str:
    def cell(row: Json, heading: str) -> str:
        field, shown = _COLUMNS.get(heading, (heading if heading in row else heading.capitalize(), str))
        return (field in row and shown(row[field])) or "-"  # not every row has every field

    return columns([headings, *([cell(row, heading) for heading in headings] for row in rows)])


def _with_identities(call: Call, rows: list[Json]) -> list[Json]:
    domain = call.client.get(path("connect", "ca", "roots"))["TrustDomain"]
    begin = f"spiffe://{domain}/ns/default/dc/{call.client.get(path('catalog', 'datacenters'))[0]}/svc/"

    begins = {"": begin}
    if any(f"{end}Site" in row for row in rows for end in ("Source", "Destination")):
        sites = call.client.get(path("internal", "mesh-check"), {"destination": rows[0].get("Destination")})[
            "Sites"
        ].items()
        begins |= {
            n: f"spiffe://{s['TrustDomain']}/ns/default/dc/{s['Datacenter']}/svc/" for n, s in sites if s["TrustDomain"]
        }

    def of(row: Json, end: str) -> str:
        site, service = split_source(row.get(end, OTHERS))
        return begins[site] + quote(service, "") if row["Secured"] and service != OTHERS and site in begins else ""

    return [row | {"CLIENT_ID": of(row, "Source"), "SERVER_ID": of(row, "Destination")} for row in rows]


def _explained(row: Json, by: str, answer: Json) -> Iterator[str]:
    is_http = row["Protocol"] == "http"
    end = "destination" if row["CountedBy"] == "destination" else "source"
    calls = "requests" if is_http else "connections"
    n = row["Requests"]
    yield " ".join(f"{word}={value}" for word, value in zip(by.split(","), row.values()))
    yield f"  counted  {n} {calls} by proxies of the {end}, from {row['First'][:19]}Z to {row['Last'][:19]}Z"
    yield f"  rate     {_rate(row['Rate'])} per second, over {answer['Seconds']} s and {answer['Hosts']} host(s)"
    failures = "got a 5xx or no whole response" if is_http else "reached no application"
    yield f"  success  {_percent(row['Success'])}: {row['Failed']} of {n - row['Denied']} allowed {calls} {failures}"
    yield f"  actual   {_percent(row['ActualSuccess'])} of the allowed tries; {row['Tries'] - n} retries in all"
    if row.get("Cut"):
        yield f"  cut      {row['Cut']} of the failures are responses that the application or a proxy ended early"
    if row.get("Repeated"):
        yield f"  repeated {row['Repeated']} requests may have run more than once; see `rostra mesh routes`"
    until = "until the end of the response" if is_http else "until bytes can flow"
    yield f"  latency  p50 {_ms(row['P50Ms'])}, p99 {_ms(row['P99Ms'])} {until}, from buckets that double in width"
    if row["DeniedBy"]:
        is_by_intention = any(" => " in rule or ": " not in rule for rule in row["DeniedBy"])
        advice = "; see `rostra intention explain`" if is_by_intention else ""
        yield f"  denied   {row['Denied']} {calls} by {', '.join(row['DeniedBy'])}{advice}"
    if row.get("LimitedBy"):
        yield f"  limited  by {', '.join(row['LimitedBy'])}; see `rostra proxy status`"


def since_flag(usual: str) -> Flag:
    return Flag("since", f"How far back to look, up to 14d. Default: {usual}.", default=usual)


_WHICH = (
    Flag("src", "Show only calls from this service."),
    Flag("dst", "Show only calls to this service."),
    Flag("denied", "Show only calls that intentions denied.", "switch"),
    Flag("local", "Show only what this host has counted. Works without servers.", "switch"),
    Flag("follow", "Keep updating until interrupted.", "switch"),
    FORMAT,
)
_OF_TABLES = (
    since_flag("5m"),
    Flag("until", "End of the time range. Like -since, it is a duration before now, or a time such as 03:20."),
    Flag("by", "Comma-separated fields to group by: source, destination, site, subset, node, class, rule, time …"),
    Flag("explain", "Explain how each number was computed. Ignored with -format=json.", "switch"),
    *_WHICH,
)
_WIDE = Flag("wide", "Also show the SPIFFE identities of both ends. Ignored with -explain or -format=json.", "switch")
_EXAMPLES = {"stat": "-since 1h", "top": "api", "edges": "-denied", "routes": "api", "tap": "-dst api -follow"}
_EITHER = """SERVICE matches the source or the destination. For TCP, each connection counts as a request.
Denied requests are counted apart from errors, and do not lower the success rate.
CUT counts responses that ended early, and REPEATED counts requests that may have run more than once."""
_TAP_LIMIT = "Each agent keeps only its latest calls, until it restarts. `rostra mesh edges` counts older ones too."

COMMANDS = {
    name: Command(
        f"mesh {name} [SERVICE] [options]",
        summary,
        run,
        flags,
        "agent",
        f"{_EITHER}\n{_TAP_LIMIT}" if name == "tap" else _EITHER,
        1,
        example=f"rostra mesh {name} {_EXAMPLES[name]}",
    )
    for name, summary, run, flags in (
        *((n, about[0], partial(_show, n), _OF_TABLES + (_WIDE,) * (n == "edges")) for n, about in _TABLES.items()),
        ("tap", "Show recent calls, as each end saw them", partial(_tap), (since_flag("10s"), *_WHICH)),
    )
}
