"""`rostra operator node`: revoke and restore the keys of nodes."""

from collections.abc import Iterator, Mapping

from rostra.cli.api import path
from rostra.cli.command import FORMAT, Call, Command, Flag
from rostra.cli.errors import Failed, failing
from rostra.cli.output import columns, note, say
from rostra.wire.values.shell import shell_words

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any


_TOKEN_HEADINGS = {
    "deleted": "Deleted tokens:",
    "blocked": "Tokens blocked in this datacenter. Delete them at the primary with `rostra acl token delete -id=ID`:",
    "valid": "Tokens that stay valid. If the host had them, delete them with `rostra acl token delete -id=ID`:",
}


def _revoke(call: Call) -> None:
    if not call.args:
        raise Failed("Missing NODE argument: rostra operator node revoke NODE")
    name = call.args[0]
    with failing("Error revoking the node"):
        if call["previous"]:
            reply = call.client.put(path("operator", "node", name, "revoke-previous"))
        else:
            reply = call.client.put(path("operator", "node", name, "revoke"), query={"report": "true"})
        report = call.client.decoded(reply)
    if not report["KeyRevoked"]:
        say(f"{name} is not a member, and no key is left to revoke: it was revoked before, or removed long ago.")
    elif name in report["SparedNodes"]:
        say(f"The previous node named {name} is disconnected, and its key is revoked.")
    else:
        say(f"{name} is disconnected, and its key is revoked.")
    say(*_revocation_details(name, report))
    note("The host's mesh certificates stay valid until they expire. Delete any other token that you gave it.")


def _revocation_details(name: str, report: Mapping[str, Any]) -> Iterator[str]:
    if report["Resumed"]:
        yield "An earlier attempt had revoked the key. Tokens that it deleted are not listed again."
    for other in report["RemovedMembers"]:
        if other != name:
            yield f"Removed {other} too, which had the same key."
    for other in report["SparedNodes"]:
        yield f"{other} is not revoked: it has {'' if other == name else f'had the name {name} with '}another key."
    for outcome, heading in _TOKEN_HEADINGS.items():
        if tokens := [token for token in report["Tokens"] if token["Outcome"] == outcome]:
            yield heading
            yield from map(_token_line, tokens)
    if not report["Tokens"]:
        yield "No token was deleted."
    if report["OmittedTokens"]:
        yield f"{report['OmittedTokens']} more tokens are not listed."
    for token_id in report["ValidJoinTokens"]:
        yield f"The host's join token still admits nodes. Revoke it: rostra join-token revoke {shell_words(token_id)}"


def _token_line(token: Mapping[str, Any]) -> str:
    remarks = [token["Reason"]] if token["Reason"] else []
    if token["UsedBy"]:
        remarks.append(f"also used by {', '.join(token['UsedBy'])}")
    line = f"  {token['AccessorID']}  {token['Description'] or '(no description)'}"
    return f"{line} ({'; '.join(remarks)})" if remarks else line


def _list_revoked(call: Call) -> None:
    with failing("Error listing the revoked keys"):
        found = call.client.get(path("operator", "revoked-keys"))
    if not call.print_if_json(found):
        say(columns([["Node", "At", "Key"], *([one["Node"], one["At"], one["KeyHash"]] for one in found)]))


def _restore(call: Call) -> None:
    if not call.args:
        raise Failed("Missing KEY argument; `rostra operator node list-revoked` lists the revoked keys")
    with failing("Error restoring the key"):
        answer = call.client.put(path("operator", "revoked-key", call.args[0]), method="DELETE")
    say(
        "The key is restored: its node may join again."
        if answer.body.strip() == b"true"
        else "That key is not revoked."
    )


COMMANDS = {
    "node revoke": Command(
        "operator node revoke [options] NODE",
        "Disconnect a node immediately, revoke its key and delete its tokens",
        _revoke,
        (
            Flag(
                "previous",
                "Revoke only the removed nodes that had this name, not the member that has it now.",
                "switch",
            ),
        ),
        http_flags="agent",
        max_args=1,
        text="Use this for a compromised or stolen host, even after its removal. It lists the tokens that it deletes,"
        " and those that stay valid. Remove a server first with `rostra operator raft remove-peer`.",
        example="rostra operator node revoke web-3",
    ),
    "node list-revoked": Command(
        "operator node list-revoked",
        "List the revoked node keys",
        _list_revoked,
        (FORMAT,),
        http_flags="agent",
        example="rostra operator node list-revoked",
    ),
    "node restore": Command(
        "operator node restore KEY",
        "Restore a revoked node key, given by its hash",
        _restore,
        http_flags="agent",
        max_args=1,
        example='rostra operator node restore "$KEY_HASH"',
    ),
}
