"""`rostra operator cluster-ca`: rotates the CA of the node certificates, and shows which nodes a rotation waits for."""

from collections.abc import Iterator

from rostra.cli.api import path
from rostra.cli.command import FORMAT, Call, Command, Flag
from rostra.cli.errors import failing
from rostra.cli.output import columns, note, say
from rostra.cli.rotation_progress import RotationProgress

_CA = path("operator", "cluster-ca")
_STEPS = {
    "known": "Distributing the new CA to all nodes.",
    "used": "Issuing a certificate from the new CA to each node.",
    "": "One CA is trusted, and it has issued all node certificates.",
}


def _status(call: Call) -> None:
    with failing("Error reading the state of the cluster CA"):
        found = call.client.get(_CA)
    if call.print_if_json(found):
        return
    secret = "admits nodes, if it is set on the servers" if found["TrustsSecret"] else "admits no nodes"
    say(f"CA:        {found['Hash']}", f"encrypt:   {secret}", _STEPS[found["Step"]])
    if found["Awaited"]:
        rows = [[one["Node"], one["Status"], one["Version"]] for one in found["Awaited"]]
        say(columns([["Waits for", "Status", "Version"], *rows]))
    if found["More"]:
        say(f"and {found['More']} more")
    for line in _advice(found["Awaited"]):
        note(line)


def _advice(awaited: list[dict[str, str]]) -> Iterator[str]:
    down = [one for one in awaited if one["Status"] != "alive"]
    if any(one["Role"] == "server" for one in down):
        yield "Start the servers that are down."
    if any(one["Role"] != "server" for one in down):
        yield "Start the clients that are down, or skip one with `rostra force-leave NODE`; it must then join again."
    if len(down) < len(awaited):
        yield "If a live node stays on this list, check that it can reach a server."


def _rotate(call: Call) -> None:
    with failing("Error changing the cluster CA"):
        call.client.put(path("operator", "cluster-ca", "rotate"))
    follow = "Follow it with `rostra operator cluster-ca status`."
    if call["detach"]:
        say(f"Rotation started. {follow}")
        return
    shown = RotationProgress("nodes")
    for found in call.client.poll(_CA, f"The rotation continues. {follow}"):
        if not found["Step"]:
            break
        if shown.poll(_STEPS[found["Step"]], len(found["Awaited"]) + found["More"]):
            shown.print_once(f"Waiting for {one['Node']} ({one['Status']})" for one in found["Awaited"])
            shown.print_once(_advice(found["Awaited"]), note)
    say(f"Rotation complete. {_STEPS['']}")
    note("Join tokens created before the rotation no longer work. Give HTTPS clients the new tls/anchors.pem.")
    if found["TrustsSecret"]:
        note("If the previous CA's key was compromised, check `rostra members` for nodes that you do not know.")


def _drop_secret(call: Call) -> None:
    with failing("Error dropping the secret"):
        call.client.put(path("operator", "cluster-ca", "secret"), method="DELETE")
    say("The `encrypt` secret no longer admits nodes. Use `rostra join-token create` to admit new ones.")


def _take_secret(call: Call) -> None:
    with failing("Error restoring the secret"):
        call.client.put(path("operator", "cluster-ca", "secret"))
    say("The `encrypt` secret admits nodes again.")


COMMANDS = {
    "cluster-ca status": Command(
        "operator cluster-ca status [options]",
        "Show which CA issues the nodes' certificates",
        _status,
        (FORMAT,),
        http_flags="agent",
        example="rostra operator cluster-ca status",
    ),
    "cluster-ca rotate": Command(
        "operator cluster-ca rotate [options]",
        "Rotate the CA of the nodes' certificates, and wait until it is done",
        _rotate,
        (Flag("detach", "Do not wait. The rotation continues in the background.", "switch"),),
        http_flags="agent",
        text="Afterwards the previous CA's key, which every removed server still has, grants no access. The"
        " rotation waits for nodes that are down, and names them after about 15 seconds.",
        example="rostra operator cluster-ca rotate",
    ),
    "cluster-ca drop-secret": Command(
        "operator cluster-ca drop-secret",
        "Stop admitting nodes by the `encrypt` secret",
        _drop_secret,
        http_flags="agent",
        text="Join tokens keep working. The command is refused while any node that has not left lacks a"
        " certificate from the cluster CA.",
        example="rostra operator cluster-ca drop-secret",
    ),
    "cluster-ca take-secret": Command(
        "operator cluster-ca take-secret",
        "Admit nodes by the `encrypt` secret again",
        _take_secret,
        http_flags="agent",
        example="rostra operator cluster-ca take-secret",
    ),
}
