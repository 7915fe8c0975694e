"""`rostra join-token`: lets new nodes into the cluster, each with a token instead of a secret that all share."""

from __future__ import annotations

import json

from rostra.cli.api import path
from rostra.cli.command import FORMAT, Call, Command, Flag
from rostra.cli.errors import failing
from rostra.cli.output import columns, note, say


def _create(call: Call) -> None:
    asked = {"Role": call["role"], "Node": call["node"], "Uses": call["uses"], "TTL": f"{call['ttl']:f}s"}
    with failing("Failed to make a join token"):
        made = json.loads(call.client.put(path("operator", "join-token"), asked).body)
    if call.said_as_json(made):
        return
    say(made["Token"])
    note(f"It is good until {made['ExpirationTime']}. On the new host: rostra init -join=- and paste it there.")


def _list(call: Call) -> None:
    with failing("Failed to list the join tokens"):
        found = call.client.get(path("operator", "join-tokens"))
    if call.said_as_json(found):
        return
    rows = [["ID", "Role", "Node", "Until", "Joined"]]
    for one in found:
        names = ", ".join(node["Node"] for node in one["Joined"])
        used = f"{len(one['Joined'])} of {one['Uses']}{f': {names}' if names else ''}"
        rows.append([one["ID"], one["Role"], one["Node"] or "any", one["ExpirationTime"], used])
    say(columns(rows))


def _revoke(call: Call) -> None:
    with failing("Failed to revoke the join token"):
        answer = call.client.put(path("operator", "join-token", call.args[0] if call.args else ""), method="DELETE")
    say("Revoked: it lets nobody in any more." if json.loads(answer.body) else "There is no such join token.")


COMMANDS = {
    "create": Command(
        "join-token create [options]",
        "Makes a token that lets a new node in",
        _create,
        (
            Flag(
                "role",
                "client or server. A server gets all that there is.",
                default="client",
                values=("client", "server"),
            ),
            Flag("node", "The only node name that it lets in. Default: any."),
            Flag("ttl", "How long it is good for.", "duration", 3600.0),
            Flag("uses", "How many nodes it lets in.", "whole", 1),
            FORMAT,
        ),
        reach="agent",
        takes=0,
    ),
    "list": Command(
        "join-token list", "Lists them, and whom they have let in", _list, (FORMAT,), reach="agent", takes=0
    ),
    "revoke": Command(
        "join-token revoke ID", "Ends one; nodes that it has let in stay", _revoke, reach="agent", takes=1
    ),
}
