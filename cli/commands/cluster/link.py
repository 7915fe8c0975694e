"""`rostra link`: makes, shows and removes the links to other datacenters."""

import json

from rostra.cli.api import Json, path
from rostra.cli.command import FORMAT, Call, Command, Flag
from rostra.cli.commands.cluster import link_primary
from rostra.cli.errors import Failed, failing
from rostra.cli.output import columns, joined, note, say
from rostra.runtime.parsing.inputs import STDIN, read_secret


def _name(call: Call, command: str) -> str:
    if not call.args or not call.args[0]:
        raise Failed(f"Missing DATACENTER argument: rostra link {command} DATACENTER")
    return call.args[0]


def _create(call: Call) -> None:
    name = _name(call, "create")
    asked = {"Name": name, "TTL": f"{call['ttl']:f}s", "Addresses": list(call["address"] or ())}
    with failing("Failed to create a link token"):
        made = json.loads(call.client.put(path("link", "token"), asked, method="POST").body)
    if call.print_if_json(made):
        return
    say(made["Token"])
    note(
        f"This link token can be used once, by datacenter {name}, and expires at {made['ExpirationTime']}.",
        f"In {name}, run `rostra link establish -` and paste the token, or set link_token on its servers.",
    )


def _establish(call: Call) -> None:
    if not call.args:
        raise Failed("Missing TOKEN argument: give the link token, @FILE, or - to read it from standard input")
    given = call.args[0]
    token = read_secret(given.removeprefix("@")) if given == STDIN or given.startswith("@") else given
    with failing("Failed to establish the link"):
        made = json.loads(call.client.put(path("link", "establish"), {"Token": token}, method="POST").body)
    if not call.print_if_json(made):
        say(f"Linked with datacenter {made['Name']}.")


def _accept(call: Call) -> None:
    name = _name(call, "accept")
    with failing("Failed to accept the link"):
        call.client.put(path("link", "accept", name))
    say(f"Accepted the link to {name}.")


def _remove(call: Call) -> None:
    name = _name(call, "remove")
    with failing("Failed to remove the link"):
        answer = call.client.put(
            path("link", name), query={"force": "true"} if call["force"] else None, method="DELETE"
        )
    say(f"Removed the link to {name}.")
    for line in json.loads(answer.headers.get("X-Rostra-Removed-Links", "[]")):
        note(line)
    answer.note_warnings()


def _links(call: Call) -> list[Json]:
    with failing("Failed to list the links"):
        found: list[Json] = call.client.get(path("links"), {"stale": ""})  # a site without a leader knows them too
    return found


def _list(call: Call) -> None:
    found = _links(call)
    if call.print_if_json(found):
        return
    rows = [["Datacenter", "State", "Since", "Round Trip", "Servers", "Primary"]]
    rows += [
        [one["Name"], one["State"], one["Since"], _round_trip(one), str(len(one["Servers"])), one["Primary"] or "-"]
        for one in found
    ]
    if any(map(_is_peer, found)):
        rows[0] = ["Name", *rows[0][1:], "Kind"]
        for row, one in zip(rows[1:], found, strict=True):
            row.append("peer" if _is_peer(one) else "datacenter")
    say(columns(rows) if found else "This datacenter has no links.")


def _is_peer(link: Json) -> bool:
    return link.get("Kind") == "peer"


def _status(call: Call) -> int:
    found = [one for one in _links(call) if not call.args or one["Name"] == call.args[0]]
    if call.args and not found:
        raise Failed(f"There is no link to {call.args[0]}: see `rostra link list`")
    with failing("Failed to read the state of replication"):
        diagnosis = call.client.find(path("internal", "link-diagnosis")) or {}
    names = {one["Name"] for one in found}
    diagnosed = [one for one in diagnosis.get("Links", ()) if one["Name"] in names]
    import_problems = {one["Name"]: one["ImportProblem"] for one in diagnosed if one.get("ImportProblem")}
    secondaries = {one["Name"]: one for one in diagnosis.get("FollowerReplication", ()) if one["Name"] in names}
    replication = _replication(call, diagnosis.get("Replication"))
    shown = {
        "Links": found,
        "Replication": replication,
        "Followers": list(secondaries.values()),
        "ImportProblems": import_problems,
    }
    if not call.print_if_json(shown):
        sections: list[str] = [
            columns(_link_rows(one, import_problems.get(one["Name"], ""), secondaries.get(one["Name"])))
            for one in found
        ] or ["This datacenter has no links."]
        if replication["Enabled"]:
            sections.append(columns(_replication_rows(replication)))
        say(joined(sections, "\n\n"))
    is_failing = replication["Enabled"] and not replication.get("Healthy", replication["Running"]) and not call.args
    optional = {one["Name"] for one in diagnosed if one.get("IsOptional") and not call.args}
    needed = [one for one in found if one["Name"] not in optional]
    are_links_healthy = not import_problems and all(one["State"] == "active" and not one["Reason"] for one in needed)
    return 0 if are_links_healthy and not is_failing and all(one["Healthy"] for one in secondaries.values()) else 2


def _replication(call: Call, diagnosed: Json | None) -> Json:
    """Return this site's replication: what the diagnosis has found, and with ACLs the fields of Consul's route."""
    own = {"Enabled": True, **diagnosed} if diagnosed else {}
    if own.get("State") == "unreachable":
        return own
    with failing("Failed to read the state of replication"):
        reply = call.client.request("GET", path("acl", "replication"))
        # As in Consul, the route responds with 401 if ACLs are disabled.
        return {"Enabled": False} | own if reply.status == 401 else own | dict(call.client.decoded(reply))


def _link_rows(link: Json, import_problem: str, secondary: Json | None) -> list[list[str]]:
    rows = [["Peer:" if _is_peer(link) else "Datacenter:", link["Name"]]]
    rows.append(["State:", f"{link['State']} since {link['Since']}"])
    if link["Reason"]:
        rows.append(["Reason:", link["Reason"]])
    if import_problem not in ("", link["Reason"]):
        rows.append(["Imports:", import_problem])
    if not link["ClusterID"]:
        return rows
    primary = "none; it is independent"
    if link["Primary"]:
        who = "itself" if link["Primary"] == link["Name"] else link["Primary"]
        primary = f"{who} (epoch {link['Epoch']})"
    rows += [["Cluster ID:", link["ClusterID"]], ["Round trip:", _round_trip(link)]]
    rows.append(["Its datacenter:", link["Datacenter"]] if _is_peer(link) else ["Its primary:", primary])
    if secondary:
        rows.append(["Its replication:", secondary["State"]])
        if secondary["LagSeconds"] is not None:
            rows.append(["Its lag:", f"{secondary['LagSeconds']:.1f} s"])
        if secondary["Problem"]:
            rows.append([f"Problem in {link['Name']}:", secondary["Problem"]])
    for position, server in enumerate(link["Servers"]):
        rows.append(["" if position else "Servers:", f"{server['Name']} {server['Address']} {server['Version']}"])
    if gateways := link.get("Gateways"):
        rows.append(["Gateways:", ", ".join(gateways) + " (its servers are not dialled)" * link["GatewaysOnly"]])
    return rows


def _replication_rows(replication: Json) -> list[list[str]]:
    state = replication.get("State", "running" if replication["Running"] else "stopped")
    rows = [["Replication:", f"{state}, from {replication['SourceDatacenter']}"]]
    if "ReplicatedIndex" in replication:
        rows.append(["Replicated index:", str(replication["ReplicatedIndex"])])
    if replication.get("LagSeconds") is not None:
        rows.append(["Lag:", f"{replication['LagSeconds']:.1f} s"])
    if replication.get("Problem"):
        rows.append(["Problem:", replication["Problem"]])
    return rows


def _round_trip(link: Json) -> str:
    return f"{link['RoundTripMs']:.1f} ms" if link["RoundTripMs"] else "-"


_PERMISSIONS = "Needs operator:write and acl:write."

COMMANDS = {
    "create": Command(
        "link create [options] DATACENTER",
        "Create a token with which another datacenter links to this one",
        _create,
        (
            Flag("ttl", "Time until the token expires, at most 720h.", "duration", 3600.0),
            Flag(
                "address",
                "HOST or HOST:PORT at which the other datacenter reaches a server or a mesh gateway of this one."
                " Repeatable. Default: their WAN addresses.",
                "texts",
            ),
            FORMAT,
        ),
        http_flags="agent",
        max_args=1,
        text=f"Only the other datacenter has to reach this one. A new token replaces an unused one. {_PERMISSIONS}",
        example="rostra link create dc2\nrostra link create -address=dc1.example.com:8300 -ttl=24h dc2",
    ),
    "establish": Command(
        "link establish [options] TOKEN",
        "Link this datacenter with the one that created a token",
        _establish,
        (FORMAT,),
        http_flags="agent",
        max_args=1,
        text=f"TOKEN may be @FILE, or - for standard input. It is safe to run this again. {_PERMISSIONS}",
        example="rostra link establish @dc1.token",
    ),
    "accept": Command(
        "link accept DATACENTER",
        "Accept a link that another datacenter has asked for",
        _accept,
        http_flags="agent",
        max_args=1,
        text="Any holder of `encrypt` can ask in any name. So first run `rostra link status` in the other datacenter,"
        f" and check that it is waiting for this one. {_PERMISSIONS}",
        example="rostra link accept dc2",
    ),
    "list": Command(
        "link list [options]",
        "List the links to other datacenters and to peers",
        _list,
        (FORMAT,),
        http_flags="agent",
        example="rostra link list",
    ),
    "status": Command(
        "link status [options] [DATACENTER]",
        "Show the state of links, and of replication from the primary or to the secondaries",
        _status,
        (FORMAT,),
        http_flags="agent",
        max_args=1,
        text="The exit status is 2 if a link is not active, if its trust bundle is refused or its imports fail, or if a"
        " secondary does not replicate or is over 60 s behind. This site's own replication affects the exit status"
        " only without DATACENTER, and an introduced link that has never been connected only with it.",
        example="rostra link status\nrostra link status -format=json dc2",
    ),
    "remove": Command(
        "link remove [options] DATACENTER",
        "Remove a link, refuse a waiting one, or revoke a link token",
        _remove,
        (Flag("force", "Also remove the link to the primary that this datacenter follows.", "switch"),),
        http_flags="agent",
        max_args=1,
        text="The other datacenter may be unreachable. Once it learns of the removal, it shows the link as terminated."
        " The links that this one introduced are removed too; the command names them, and those that remain."
        f" retry_join_wan and link_token do not make the link again. {_PERMISSIONS}",
        example="rostra link remove dc2",
    ),
    **link_primary.COMMANDS,
}
