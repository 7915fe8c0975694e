"""`rostra explain service|dns`: for each instance whether clients find it, and why."""

from __future__ import annotations

from typing import Any

from rostra.cli.api import path
from rostra.cli.command import FORMAT, Call, Command, Flag, did_you_mean
from rostra.cli.errors import Failed, failing
from rostra.cli.output import columns, note, say


def _service(call: Call) -> None:
    name = _name(call, "the name of a service, such as web")
    query = {
        "explain": "1",
        "passing": "1" if call["passing"] else None,
        "tag": call["tag"] or None,
        "node-meta": [f"{key}:{value}" for key, value in call["node-meta"].items()] or None,
        "filter": call["filter"] or None,
    }
    with failing(f"Error explaining service {name!r}"):
        told = call.client.get(path("health", "connect" if call["connect"] else "service", name), query)
        if not told["Candidates"]:
            raise Failed(_why_none(call, name))
    if not call.said_as_json(told):
        _show_candidates(told)


def _why_none(call: Call, name: str) -> str:
    known = call.client.get(path("catalog", "services"))
    if call["connect"] and name in known:
        return "it has no sidecar, and accepts no connections of the mesh by itself"
    return f"nothing is registered under this name{did_you_mean(name, known)}"


def _dns(call: Call) -> None:
    name = _name(call, "a name, such as web.service.consul")
    with failing(f"Error explaining {name!r}"):
        told = call.client.get(path("agent", "dns", name), {"type": call["type"]})
    if call.said_as_json(told):
        return
    say(f"{told['Name']} {told['Type']}: {told['Meaning']}")
    say(told["Rcode"] or "Recursors are asked")
    if told["Answer"]:
        say(columns([[r["Name"], str(r["TTL"]), r["Type"], r["Data"]] for r in told["Answer"]]))
    if 0 < told["AtOnce"] < sum(one["In"] for one in told["Candidates"]):
        say(f"A client without EDNS gets {told['AtOnce']} of them at a time, in turns")
    if told["Candidates"]:
        say()
    _show_candidates(told)


def _name(call: Call, what: str) -> str:
    if not call.args:
        raise Failed(f"Missing argument: {what}")
    return call.args[0]


def _show_candidates(told: dict[str, Any]) -> None:
    if told["Source"]["Stale"]:
        note(f"This may be old: it is from {told['Source']['Text']}")
    if not told["Candidates"]:
        return
    table = [["Node", "Service ID", "Status", "Found", "Why"]]
    for one in told["Candidates"]:
        why = "; ".join(reason["Text"] for reason in one["Why"]) or "nothing but its name is asked for"
        table.append([one["Node"], one["ServiceID"], one["Status"], "yes" if one["In"] else "no", why])
    say(columns(table))


COMMANDS = {
    "service": Command(
        "explain service [options] NAME",
        "Says for each instance of a service whether clients find it, and why",
        _service,
        (
            Flag(
                "connect", "What accepts connections of the mesh for the service, instead of its instances.", "switch"
            ),
            Flag("filter", "Filter expression that the client uses."),
            FORMAT,
            Flag("node-meta", "Metadata of nodes that the client asks for. Repeatable.", "pairs"),
            Flag("passing", "Whether the client asks for healthy instances only. Default: true.", "choice", True),
            Flag("tag", "Tag that the client asks for. Repeatable.", "texts"),
        ),
        reach="server",
        text="Without flags it explains /v1/health/service/NAME?passing, which most clients ask.",
        takes=1,
    ),
    "dns": Command(
        "explain dns [options] NAME",
        "Says what the agent's DNS answers to a name, and why",
        _dns,
        (FORMAT, Flag("type", "Type of the records that the client asks for: A, AAAA, SRV, ANY …", default="A")),
        reach="agent",
        text="Recursors are not asked: it ends where a name leads out of the domain.",
        takes=1,
    ),
}
