"""`rostra recover report|compare`: lists the denies and services that the clients have and a snapshot lacks."""

import json
from collections import defaultdict
from collections.abc import Iterable, Iterator
from functools import partial
from typing import TYPE_CHECKING, Any

from rostra.acl.intention import Origin
from rostra.acl.intention_marks import qualified
from rostra.cli.api import Json, path
from rostra.cli.command import ALWAYS_JSON, FORMAT, Call, Command
from rostra.cli.commands.cluster.recovery_key import KEY_FLAG
from rostra.cli.commands.cluster.snapshot import opened_with_key
from rostra.cli.commands.shared.local_agent import as_root
from rostra.cli.errors import Failed, UsageError, failing
from rostra.cli.output import as_json, say
from rostra.runtime.parsing.inputs import read_json

if TYPE_CHECKING:
    from rostra.mesh.plan import Policy
    from rostra.server.backup.verify import Saved
    from rostra.server.state.engine.protocols import Query
    from rostra.server.state.tables import Tables

DIFFERS = 2
INCOMPLETE = 3
REPORT_CHARS_MAX = 64 << 20
_HEADINGS = {
    "Denies": "The clients deny these calls, and the snapshot allows them:",
    "Services": "The snapshot lacks these services or their tokens:",
    "Unknown": "These were not compared with the snapshot, so other denies may end:",
}


def _report(call: Call) -> None:
    with failing("Error reading the agent's report"):
        say(as_json(as_root(call).client.get(path("internal", "recovery-report")), 2))


def _compare(call: Call) -> int:
    if not call.args or not call["recovery-key"]:
        raise UsageError("give the recovery key, the snapshot and the reports: -recovery-key=FILE SNAPSHOT REPORT...")
    saved = opened_with_key(call)  # the list of members is encrypted
    losses = compare(saved, call.args[1:])
    if not call.print_if_json(losses):
        say(*(describe(losses) or ["The snapshot has all denies and services that the clients have."]))
    if losses["Denies"] or losses["Services"]:
        return DIFFERS
    return INCOMPLETE if losses["Unknown"] else 0


def compare(saved: Saved, files: Iterable[str]) -> Json:
    """Return the findings under each key of `_HEADINGS`. A file has one report, or a list of them. Raises Failed."""
    nodes: dict[tuple[str, str], set[str]] = defaultdict(set)
    members = saved.tables.members.rows.values()
    silent = {row.name for row in members if row.role == "client" and row.status != "left"}
    for name in files:
        content = read_json(name, REPORT_CHARS_MAX)
        try:
            for report in content if isinstance(content, list) else [content]:
                silent.discard(report["Node"])
                for finding in _findings(saved, report):
                    nodes[finding].add(str(report["Node"]))
        except KeyError, TypeError, ValueError, AttributeError:
            raise Failed(f"{name} is not a client's report: create it with `rostra recover report`") from None
    if silent:
        nodes["Unknown", "clients without a report from `rostra recover report`"] = silent
    found: Json = {kind: [] for kind in _HEADINGS}
    for (kind, text), names in sorted(nodes.items()):
        found[kind].append({"Text": text, "Nodes": sorted(names)})
    return found


def describe(losses: Json) -> list[str]:
    """Return the lines that show a result of `compare`."""
    lines = []
    for kind, heading in _HEADINGS.items():
        if losses[kind]:
            lines += [heading, *(f"  {one['Text']} ({', '.join(one['Nodes'])})" for one in losses[kind])]
    if losses["Denies"]:
        lines.append("To keep a deny, run `rostra intention block SRC DST` on those hosts before a server starts.")
    return lines


def _findings(saved: Saved, report: Json) -> Iterator[tuple[str, str]]:
    tables = saved.tables
    if "Error" in report:  # from the play
        yield "Unknown", f"clients that could not be asked: {report['Error']}"
        return
    if saved.origin.datacenter not in ("", report["Datacenter"]):
        yield "Unknown", f"clients of another datacenter, {report['Datacenter']}"
        return
    for service in report["Services"]:
        name = service["ID"]
        accessor = service["AccessorID"]
        if accessor and tables.tokens.get(accessor) is None:
            yield "Services", f"{name}: its token {accessor} is lost, and must be created again or replaced"
        elif tables.services.get((report["Node"], name)) is None:
            yield "Services", f"{name}: its agent registers it again, if the snapshot's ACLs allow that"
    for name, rules in report["Destinations"].items():
        if rules is None:
            yield "Unknown", f"the intentions of {name}, which the agent does not have"
        else:
            yield from (("Denies", text) for text in _reopened(tables, name, rules, report["DefaultAllow"]))


def _reopened(tables: Tables, service: str, applied: Json, default_allow: bool) -> Iterator[str]:
    """Yield the calls to `service` that the rules in `applied` deny, and that the snapshot may allow."""
    from rostra.agent.views.inbound_rules import inbound_rules
    from rostra.mesh.plan import plan

    saved = json.loads(json.dumps(inbound_rules(partial(_rows, tables), service)))
    for effect in plan(*(_policy(service, rules, default_allow) for rules in (applied, saved))):
        if effect.destination == service.lower() and effect.outcome != "denied":
            yield str(effect)
    for site in {*saved["Datacenters"], *saved["Peers"]} - {*applied["Datacenters"], *applied["Peers"]}:
        yield f"{qualified(site, '*')} => {service}: the link or the export was removed"


def _policy(service: str, rules: Json, default_allow: bool) -> Policy:
    from rostra.acl.permission import HttpIntention
    from rostra.agent.views.inbound_rules import FIELDS
    from rostra.mesh.plan import Policy

    # Only an HTTP service can have L7 rules, and the protocol makes no difference to the other rules.
    defaults = {"Kind": "service-defaults", "Name": service, "Protocol": "http"}
    origins = {site: Origin(site) for site in rules["Datacenters"]}
    policy = Policy({("service-defaults", service.lower()): defaults}, default_allow, origins=origins)
    policy.of[service.lower()] = {}
    for fields in rules["Intentions"]:
        one = HttpIntention(*(fields[name] for name in FIELDS))
        policy.of.setdefault(one.destination.lower(), {})[qualified(one.peer, one.source)] = one
    return policy


def _rows(tables: Tables, query: Query[Any]) -> dict[Any, Any]:
    from rostra.server.state.engine.transaction import View

    view = View(tables)
    return {key: row for key in query.keys(view) if (row := query.row(view, key)) is not None}


COMMANDS = {
    "report": Command(
        "recover report [options]",
        "Print this host's services and intentions, for `recover compare`",
        _report,
        (ALWAYS_JSON,),
        http_flags="agent",
        text="It needs no server. Root on the agent's host needs no token either.",
        example="rostra recover report",
    ),
    "compare": Command(
        "recover compare -recovery-key=FILE [options] SNAPSHOT [REPORT...]",
        "List the denies and services that the clients have and a snapshot lacks",
        _compare,
        (KEY_FLAG, FORMAT),
        text="REPORT is a file from `rostra recover report`, of at most 64 MiB. Nothing is changed.\n"
        "Exit status: 0 if the snapshot lacks nothing, 2 if it does, 3 if no loss was found but the comparison\n"
        "is incomplete, 1 on an error.",
        max_args=None,
        example="rostra recover compare -recovery-key=recovery.key backup.snap c1.json c2.json",
    ),
}
