"""`rostra join-token`: manages the tokens that admit new nodes without a shared secret."""

import json

from rostra.cli.api import path
from rostra.cli.command import FORMAT, Call, Command, Flag
from rostra.cli.errors import failing
from rostra.cli.output import columns, note, say


def _create(call: Call) -> None:
    asked = {"Role": call["role"], "Node": call["node"], "Uses": call["uses"], "TTL": f"{call['ttl']:f}s"}
    with failing("Failed to create a join token"):
        made = json.loads(call.client.put(path("operator", "join-token"), asked).body)
    if call.print_if_json(made):
        return
    say(made["Token"])
    nodes = f"{call['uses']} {call['role']}s" if call["uses"] > 1 else f"one {call['role']}"
    note(
        f"This join token admits {nodes}, and expires at {made['ExpirationTime']}.",
        "On the new host, run `rostra init -join=-` and paste the token.",
    )


def _list(call: Call) -> None:
    with failing("Failed to list the join tokens"):
        found = call.client.get(path("operator", "join-tokens"))
    if call.print_if_json(found):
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
    say("Revoked the join token." if json.loads(answer.body) else "There is no such join token.")


COMMANDS = {
    "create": Command(
        "join-token create [options]",
        "Create a token that admits new nodes",
        _create,
        (
            Flag(
                "role",
                "Role of the new nodes. A server receives all cluster secrets.",
                default="client",
                values=("client", "server"),
            ),
            Flag("node", "Admit only the node with this name. Default: any."),
            Flag("ttl", "Time until the token expires, at most 720h.", "duration", 3600.0),
            Flag("uses", "Number of nodes that the token admits, from 1 to 1024.", "whole", 1),
            FORMAT,
        ),
        http_flags="agent",
        example="rostra join-token create -node=web-1\nrostra join-token create -role=server -uses=2",
    ),
    "list": Command(
        "join-token list",
        "List the join tokens and the nodes that used them",
        _list,
        (FORMAT,),
        http_flags="agent",
        example="rostra join-token list",
    ),
    "revoke": Command(
        "join-token revoke ID",
        "Revoke a join token; nodes that used it stay in the cluster",
        _revoke,
        http_flags="agent",
        max_args=1,
        example="rostra join-token revoke 3f9c2a71d04be865",
    ),
}
