"""`rostra operator node revoke`: revokes a node, and lists what was deleted and what stays valid."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

from rostra.cli.api import path
from rostra.cli.command import Call
from rostra.cli.errors import Failed, failing
from rostra.cli.output import note, say

_HEADINGS = {
    "deleted": "Deleted tokens:",
    "blocked": "Tokens blocked in this datacenter. Delete them at the primary with `rostra acl token delete -id=ID`:",
    "valid": "Tokens that stay valid. If the host had them, delete them with `rostra acl token delete -id=ID`:",
}


def revoke(call: Call) -> None:
    if not call.args:
        raise Failed("Missing NODE argument: rostra operator node revoke NODE")
    name = call.args[0]
    with failing("Error revoking the node"):
        if call["previous"]:
            reply = call.client.put(path("operator", "node", name, "revoke-previous"))
        else:
            reply = call.client.put(path("operator", "node", name, "revoke"), query={"report": "true"})
        report = call.client.decoded(reply)
    if not isinstance(report, dict):
        say(f"{name} is disconnected, and its key is revoked.")
        note(
            "Warning: an older agent or server may have left tokens valid. Check `rostra acl token list`,"
            " or run this command again after the upgrade."
        )
        return
    if not report["KeyRevoked"]:
        say(f"{name} is not a member, and no key is left to revoke: it was revoked before, or removed long ago.")
    elif name in report["SparedNodes"]:
        say(f"The previous node named {name} is disconnected, and its key is revoked.")
    else:
        say(f"{name} is disconnected, and its key is revoked.")
    say(*_details(name, report))
    note("The host's mesh certificates stay valid until they expire. Delete any other token that you gave it.")


def _details(name: str, report: Mapping[str, Any]) -> Iterator[str]:
    if report["Resumed"]:
        yield "An earlier attempt had revoked the key. Tokens that it deleted are not listed again."
    for other in report["RemovedMembers"]:
        if other != name:
            yield f"Removed {other} too, which had the same key."
    for other in report["SparedNodes"]:
        yield f"{other} is not revoked: it has {'' if other == name else f'had the name {name} with '}another key."
    for outcome, heading in _HEADINGS.items():
        if tokens := [token for token in report["Tokens"] if token["Outcome"] == outcome]:
            yield heading
            yield from map(_token_line, tokens)
    if not report["Tokens"]:
        yield "No token was deleted."
    if report["OmittedTokens"]:
        yield f"{report['OmittedTokens']} more tokens are not listed."
    for token_id in report["ValidJoinTokens"]:
        yield f"The host's join token still admits nodes. Revoke it: rostra join-token revoke {token_id}"


def _token_line(token: Mapping[str, Any]) -> str:
    remarks = [token["Reason"]] if token["Reason"] else []
    if token["UsedBy"]:
        remarks.append(f"also used by {', '.join(token['UsedBy'])}")
    line = f"  {token['AccessorID']}  {token['Description'] or '(no description)'}"
    return f"{line} ({'; '.join(remarks)})" if remarks else line
