"""`rostra intention simulate|suggest`: tests intentions against the flow log, or generates them from it."""

import os
from urllib.parse import quote

from rostra.cli.command import FORMAT, Call, Command, Flag
from rostra.cli.commands.service_mesh.mesh_flows import FLOWS_PATH, flow_table, gaps_of, since_flag
from rostra.cli.commands.shared.intention_context import default_allows, federated_origins
from rostra.cli.entry_files import in_cluster, read_cluster, read_files
from rostra.cli.errors import Failed, UsageError, failing_on_os_error
from rostra.cli.output import as_json, joined, note, say, warn
from rostra.mesh import replay
from rostra.mesh.entries import GLOBAL, INTENTIONS, decode, lines, show
from rostra.mesh.fields import Json
from rostra.mesh.flows import OTHERS, UNKNOWN
from rostra.mesh.plan import Policy


def _simulate(call: Call) -> int:
    names = [*call["f"], *call.args]
    entries = read_files(names, in_cluster(call)).entries if names or not call["delete"] else {}
    body = {"Write": [*map(show, entries.values())], "Delete": [f"{INTENTIONS}/{name}" for name in call["delete"]]}
    reply = call.client.put(f"{FLOWS_PATH}/simulate", body, {"since": call["since"]}, method="POST")
    answer = call.client.decoded(reply)
    changes = answer["Changes"]
    if not call.print_if_json(answer):
        if changes:
            say(flow_table([*map(str.upper, replay.Change._fields), "REQUESTS", "LAST"], changes))
        say(f"Of {answer['Flows']} flows in the last {call['since']}, {len(changes) or 'none'} would change")
    if any(one["Becomes"] == replay.UNSURE for one in changes):
        note("unknown: it depends on a header, a token or a part of the path that the flow log does not record")
    gaps = list(gaps_of(answer, with_clocks=False))
    warn(*gaps)
    if any(one["Was"] == "allowed" for one in changes):
        return 2
    if gaps:
        return 3
    return 0


def _suggest(call: Call) -> None:
    query = {"since": call["since"], "by": ",".join(replay.BY), "destination": call["service"]}
    answer = call.client.get(FLOWS_PATH, query)
    rows = answer["Flows"]
    gaps = list(gaps_of(answer, with_clocks=False))
    gaps += sorted(
        {f"{row['Destination']} had too many flows to name all callers" for row in rows if row["Source"] == OTHERS}
    )
    if gaps and not call["force"]:
        raise Failed(
            joined([*gaps, "The suggestion could deny callers that you need. Use -force to generate it anyway."])
        )
    present, _ = read_cluster(call.client, (INTENTIONS, "service-defaults", GLOBAL[0]))
    intentions = {name: entry for (kind, name), entry in present.items() if kind == INTENTIONS}
    policy = Policy(present, default_allows(call.client), origins=federated_origins(call.client))
    found = list(replay.suggest(rows, policy, intentions))
    if not found:
        raise Failed(f"no allowed traffic was counted in the last {call['since']}, so there is nothing to learn from")
    if len(found) > 1 and not call["out"]:
        raise UsageError(f"{len(found)} services were called: name one with -service, or a directory for all with -out")
    note(f"Learned from flows since {min(row['First'] for row in rows)[:16]}Z: rarer callers would be denied")
    decided = {(row["Source"], row["Destination"]) for row in rows if row["Decision"]}
    for row in rows:
        if (row["Source"], row["Destination"]) not in decided and row["Source"] != UNKNOWN:
            gaps.append(f"{row['Source']} => {row['Destination']} is left out: only its source has counted it")
    for entry in found:
        gaps += [
            f"{s['Name']} => {entry['Name']}: {s['Description']}"
            for s in entry["Sources"][:-1]
            if s["Description"].startswith(("RARE", "WIDE"))
        ]
        gaps += [f"{entry['Name']}: {lines(faults)}"] if (faults := decode(entry)[1]) else []
        _write_entry(entry, call["out"])
    warn(*dict.fromkeys(gaps))


def _write_entry(entry: Json, directory: str) -> None:
    text = as_json(entry, 2, ensure_ascii=True)
    if not directory:
        return say(text)
    name = os.path.join(directory, f"intentions-{quote(entry['Name'], '')}.json")
    with failing_on_os_error(name):
        os.makedirs(directory, exist_ok=True)
        with open(name, "w", encoding="utf-8") as file:
            file.write(f"{text}\n")
    return say(name)


COMMANDS = {
    "simulate": Command(
        "intention simulate -f FILE|DIR [options]",
        "Show which recorded flows a change of intentions would allow or deny",
        _simulate,
        (
            Flag("f", "File with a configuration entry, or a directory of them. Repeatable.", "texts"),
            Flag("delete", "Simulate deleting the intentions of this destination. Repeatable.", "texts"),
            since_flag("14d"),
            FORMAT,
        ),
        "agent",
        "Exit status: 0 if no flow would be newly denied, 2 if some would or might be,\n"
        "3 if no known flow would be denied but some flows are missing.",
        max_args=None,
        example="rostra intention simulate -f intentions/ -since 7d",
    ),
    "suggest": Command(
        "intention suggest [options]",
        "Generate narrow intentions that allow the recorded flows",
        _suggest,
        (
            Flag("service", "Generate intentions only for this destination."),
            Flag("out", "Directory for one file per destination. Required for several. Default: print a single entry."),
            Flag("force", "Generate intentions even if some flows are missing.", "switch"),
            since_flag("14d"),
        ),
        "agent",
        "Writes nothing to the cluster. Review the files, then apply them with `rostra config apply`.",
        example="rostra intention suggest -out learned/",
    ),
}
