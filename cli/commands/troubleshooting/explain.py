"""`rostra explain service|dns`: shows why each instance is or is not returned to clients."""

from typing import Any

from rostra.cli.api import path
from rostra.cli.command import FORMAT, Call, Command, Flag, did_you_mean
from rostra.cli.commands.shared.serving import still_serving
from rostra.cli.errors import Failed, failing
from rostra.cli.outage import without_servers
from rostra.cli.output import columns, note, say, warn
from rostra.wire.conventions.serving import PREFERRED, USABLE
from rostra.wire.values.dns_names import service_name_warnings
from rostra.wire.values.shell import shell_words


def _service(call: Call) -> int:
    name = _name(call, "the name of a service, such as web")
    query = {
        "explain": "1",
        "passing": "1" if call["passing"] else None,
        "mesh": PREFERRED if call["passing"] and call["connect"] else None,
        "tag": call["tag"] or None,
        "node-meta": [f"{key}:{value}" for key, value in call["node-meta"].items()] or None,
        "filter": call["filter"] or None,
    }
    advice = f"without servers, `rostra explain dns {shell_words(name)}.service.consul` shows what this host knows"
    with failing(f"Error explaining service {name!r}"), without_servers(advice):
        call.client.notes_datacenters = False
        response = call.client.get(path("health", "connect" if call["connect"] else "service", name), query)
        if query["mesh"] and not any(one["In"] for one in response["Candidates"]):
            response = call.client.get(path("health", "connect", name), query | {"mesh": USABLE})
        sites = response["Source"].get("Datacenters", ())
        is_partial = any(site["Data"] != "current" for site in sites)
        refused = [] if is_partial or call.client.datacenter == "*" else _refused(call, name)
        if not response["Candidates"] and not refused:
            _show_source(response["Source"])
            raise Failed(_why_none(call, name))
    if not call.print_if_json(response | {"Refused": refused} if refused else response):
        _show_candidates(response)
        _show_refused(refused, response["Candidates"])
        if not call["connect"] and not sites:
            _show_other_clients(call, name, response["Candidates"])
    return 0 if response["Candidates"] else 1


def _show_other_clients(call: Call, name: str, candidates: list[dict[str, Any]]) -> None:
    """Say where DNS or the mesh uses other instances than the health API."""
    warn(*service_name_warnings(name))
    if call["passing"] and any(one["Status"] == "warning" for one in candidates):
        note(
            "DNS and the mesh can use instances with a warning: see"
            f" `rostra explain service -connect {shell_words(name)}`"
        )
    warn(*still_serving(call, name, candidates))


def _refused(call: Call, name: str) -> list[dict[str, str]]:
    """Return the instances that are registered with an agent but were rejected by the servers."""
    names = [name, f"{name}-sidecar-proxy"] if call["connect"] else [name]
    where = path("internal", "refused-registrations")
    return [one for each in names for one in call.client.find(where, {"name": each}) or ()]


def _show_refused(refused: list[dict[str, str]], candidates: list[dict[str, Any]]) -> None:
    listed = {(one["Node"], one["ServiceID"]) for one in candidates}
    for one in refused:
        say(f"The servers refuse to register {one['ServiceID']} on node {one['Node']}: {one['Reason']}")
        if one.get("State") == "withdrawn":
            say("Its node has withdrawn it from service. It cannot return until the servers accept its updates.")
        elif (one["Node"], one["ServiceID"]) in listed:
            say("Its status above is outdated: the catalog keeps the last accepted one.")
    if any("Permission denied" in one["Reason"] or "ACL not found" in one["Reason"] for one in refused):
        from rostra.acl.templates import service_token_commands

        say(
            "To fix it, give the service a token with service:write. On its node:",
            "  - If it was registered with the CLI or the API, run `rostra services register -create-token FILE`.",
            "  - If its file is in the configuration directory, run"
            f" `{service_token_commands(refused[0]['ServiceName'])}`, set `token` in that file, and run"
            " `rostra reload`.",
        )


def _why_none(call: Call, name: str) -> str:
    known = call.client.get(path("catalog", "services"))
    if call["connect"] and name in known:
        return "it has no sidecar, and is not a native mesh service"
    return f"nothing is registered under this name{did_you_mean(name, known)}"


def _dns(call: Call) -> None:
    name = _name(call, "a name, such as web.service.consul")
    with failing(f"Error explaining {name!r}"):
        response = call.client.get(path("agent", "dns", name), {"type": call["type"]})
    if call.print_if_json(response):
        return
    say(f"{response['Name']} {response['Type']}: {response['Meaning']}")
    say(response["Rcode"] or "The query is forwarded to the recursors")
    if response["Answer"]:
        say(columns([[r["Name"], str(r["TTL"]), r["Type"], r["Data"]] for r in response["Answer"]]))
    if 0 < response["AtOnce"] < sum(one["In"] for one in response["Candidates"]):
        say(f"A client without EDNS gets {response['AtOnce']} of these records per response, in rotation")
    if response["Candidates"]:
        say()
    _show_candidates(response)


def _name(call: Call, what: str) -> str:
    if not call.args:
        raise Failed(f"Missing argument: {what}")
    return call.args[0]


def _show_source(source: dict[str, Any]) -> None:
    """Print which datacenters the result is from, and warn if it is stale or lacks one."""
    sites = source.get("Datacenters", ())
    for site in sites:
        if site["Data"] != "current":
            warn(f"datacenter {site['Text']}")
        elif site["Link"]:
            note(f"Datacenter {site['Text']}; its link has been {site['Link']['State']} since {site['Link']['Since']}")
    if source["Stale"] and all(site["Data"] == "current" for site in sites):
        note(f"This result may be stale: it is from {source['Text']}")


def _show_candidates(response: dict[str, Any]) -> None:
    _show_source(response["Source"])
    if not response["Candidates"]:
        return
    table = [["Node", "Service ID", "Status", "Found", "Why"]]
    for one in response["Candidates"]:
        why = "; ".join(reason["Text"] for reason in one["Why"]) or "the query has no conditions"
        table.append([one["Node"], one["ServiceID"], one["Status"], "yes" if one["In"] else "no", why])
    if "Datacenter" in response["Candidates"][0]:
        places = ["Datacenter", *(one["Datacenter"] for one in response["Candidates"])]
        table = [[place, *row] for place, row in zip(places, table, strict=True)]
    say(columns(table))


COMMANDS = {
    "service": Command(
        "explain service [options] NAME",
        "Show why each instance of a service is or is not returned to clients",
        _service,
        (
            Flag("connect", "Explain the service's mesh endpoints instead of its instances.", "switch"),
            Flag("filter", "Filter expression that the client uses."),
            FORMAT,
            Flag("node-meta", "Node metadata that the client filters by. Repeatable.", "pairs"),
            Flag("passing", "Whether the client asks for healthy instances only. Default: true.", "choice", True),
            Flag("tag", "Tag that the client filters by. Repeatable.", "texts"),
        ),
        http_flags="server",
        text="Without flags, it explains /v1/health/service/NAME?passing, the query that most clients use.\nIt"
        " also lists instances whose registration the servers refuse, with the reason. Exit status 1: the"
        " catalog has no such instance, or the request failed.",
        example="rostra explain service web",
        max_args=1,
    ),
    "dns": Command(
        "explain dns [options] NAME",
        "Show the agent's DNS response for a name, and the reasons for it",
        _dns,
        (FORMAT, Flag("type", "Record type, such as A, AAAA, SRV or ANY.", default="A")),
        http_flags="agent",
        text="Names outside the agent's domain are not followed to the recursors.",
        example="rostra explain dns -type=SRV web.service.consul",
        max_args=1,
    ),
}
