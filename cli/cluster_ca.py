"""`rostra operator cluster-ca`: exchanges the CA of the nodes' certificates, and says for whom that waits."""

from __future__ import annotations

from typing import Any

from rostra.cli.api import path
from rostra.cli.command import FORMAT, Call, Command, Flag
from rostra.cli.errors import failing
from rostra.cli.output import columns, note, say

_CA = path("operator", "cluster-ca")
_STEPS = {
    "known": "The new CA is made known to all nodes.",
    "used": "The new CA issues the certificates, and each node gets one.",
    "": "One CA is trusted, and all certificates are of it.",
}


def _status(call: Call) -> None:
    with failing("Error reading the state of the cluster CA"):
        found = call.client.get(_CA)
    if call.said_as_json(found):
        return
    secret = "lets nodes in, where the servers have it" if found["TrustsSecret"] else "lets nobody in"
    say(f"CA:        {found['Hash']}", f"encrypt:   {secret}", _STEPS[found["Step"]])
    _say_awaited(found)


def _say_awaited(found: dict[str, Any]) -> None:
    if found["Awaited"]:
        rows = [[one["Node"], one["Status"], one["Version"]] for one in found["Awaited"]]
        say(columns([["Waits for", "Status", "Version"], *rows]))
        if found["More"]:
            say(f"and {found['More']} more")
        gone = [one for one in found["Awaited"] if one["Status"] != "alive"]
        if any(one["Role"] == "server" for one in gone):
            note("Start the servers that are off.")
        if any(one["Role"] != "server" for one in gone):
            note(
                "Start the nodes that are off. `rostra force-leave NODE` goes on without one, which has to join again."
            )
        if len(gone) < len(found["Awaited"]):
            note("A node that is alive and stays here reaches no server, or has an older agent: upgrade that.")


def _rotate(call: Call) -> None:
    with failing("Error changing the cluster CA"):
        call.client.put(path("operator", "cluster-ca", "rotate"))
    asking = "`rostra operator cluster-ca status` says how far it is."
    if call["detach"]:
        say(f"{_STEPS['known']} {asking}")
        return
    step, awaited = "", None
    for found in call.client.again_and_again(_CA, f"The change goes on: {asking}"):
        names = [one["Node"] for one in found["Awaited"]]
        if found["Step"] != step:
            step, awaited = found["Step"], None
            say(_STEPS[step])
        elif names != awaited:
            awaited = names
            _say_awaited(found)
        if not step:
            _say_what_is_left(found)
            return


def _say_what_is_left(found: dict[str, Any]) -> None:
    note("Join tokens from before open nothing now. HTTPS clients need tls/anchors.pem anew.")
    if found["TrustsSecret"]:
        note("Did somebody else have the former CA's key? Look for nodes that you do not know in `rostra members`.")


def _drop_secret(call: Call) -> None:
    with failing("Error dropping the secret"):
        call.client.put(path("operator", "cluster-ca", "secret"), method="DELETE")
    say("`encrypt` lets no node in any more: rostra join-token create makes what does.")


def _take_secret(call: Call) -> None:
    with failing("Error taking the secret back"):
        call.client.put(path("operator", "cluster-ca", "secret"))
    say("`encrypt` lets nodes in again.")


COMMANDS = {
    "cluster-ca status": Command(
        "operator cluster-ca status [options]",
        "Display which CA issues the nodes' certificates",
        _status,
        (FORMAT,),
        reach="agent",
        takes=0,
    ),
    "cluster-ca rotate": Command(
        "operator cluster-ca rotate [options]",
        "Exchange the CA of the nodes' certificates, and wait until it is done",
        _rotate,
        (Flag("detach", "Do not wait. It goes on by itself in any case.", "switch"),),
        reach="agent",
        takes=0,
        text="""
The former CA's key, which every removed server has, opens no door afterwards. It waits for
nodes that are off, and names them.""",
    ),
    "cluster-ca drop-secret": Command(
        "operator cluster-ca drop-secret",
        "Let no node in by `encrypt` any more",
        _drop_secret,
        reach="agent",
        takes=0,
        text="Join tokens go on. It is refused while a node that has not left has no certificate of the cluster CA.",
    ),
    "cluster-ca take-secret": Command(
        "operator cluster-ca take-secret", "Let nodes in by `encrypt` again", _take_secret, reach="agent", takes=0
    ),
}
