"""`rostra connect ca`: sets the mesh's CA up, rotates its root, and says for whom that waits."""

from __future__ import annotations

from collections import deque
from typing import Any

from rostra.cli.api import path
from rostra.cli.command import FORMAT, Call, Command, Flag
from rostra.cli.errors import Failed, UsageError, failing
from rostra.cli.output import block, columns, note, say, tabbed_json
from rostra.runtime.inputs import read_json, read_pem

_STATUS = path("connect", "ca", "status")
_NAMED_MAX = 8
_STEPS = {
    "": "No rotation is under way.",
    "distributing": "The new root is handed out. It signs once all trust it.",
    "paused": "The new root is handed out, and the rotation is paused: rostra connect ca rotate -resume",
    "renewing": "The active root signs. Leaves of a former one are being replaced.",
    "retiring": "The active root signs, and nobody is waited for. A former root goes with its last leaf.",
}
_BEGUN = "A rotation to the new root has begun, and goes on by itself: rostra connect ca status"
_OTHER_STEPS = ("pause", "resume", "rollback", "finish")


def _get_config(call: Call) -> None:
    with failing("Error querying CA configuration"):
        say(tabbed_json(call.client.get(path("connect", "ca", "configuration"))))


def _set_config(call: Call) -> None:
    if not call["config-file"]:
        raise UsageError("The -config-file flag is required")
    with failing("Error parsing config file"):
        config = read_json(call["config-file"])
    with failing("Error setting CA configuration"):
        has_begun = _change(call, "configuration", config)
    say("Configuration updated!", *([_BEGUN] if has_begun else []))


def _csr(call: Call) -> None:
    with failing("Error making the request"):
        say(block(call.client.decoded(call.client.put(path("connect", "ca", "csr")))["CSR"].strip()))


def _import(call: Call) -> None:
    if not call.args:
        raise UsageError("name the files with the certificates: the intermediate first, the root last")
    chain = "\n".join(map(read_pem, call.args))
    if "PRIVATE KEY" in chain:
        raise Failed("there is a private key in these files; it stays with you: give certificates only")
    with failing("Error importing the chain"):
        say(_BEGUN if _change(call, "chain", {"Chain": chain}) else "The new intermediate signs.")


def _status(call: Call) -> int:
    found = _look(call)
    if not call.said_as_json(found):
        _say_status(found)
    return 0 if found["Health"] == "passing" else 2


def _rotate(call: Call) -> int:
    step, *more = [name for name in ("plan", *_OTHER_STEPS) if call[name]] or ["begin"]
    if more:
        raise UsageError(f"-{step} and -{more[0]} exclude each other")
    if step == "plan":
        _say_status(_look(call))
        return 0
    with failing("Error rotating the root"):
        has_begun = _change(call, "rotation", step=step)
    if step == "begin" and not has_begun:
        say("The provider's root is the same as before. A new intermediate signs.")
        say("The former one is good until it ends. After a theft, make a new root at the provider and repeat this.")
    elif call["detach"] or step not in ("begin", "resume"):
        say(_STEPS[_look(call)["Step"]])
    else:
        return _follow(call)
    return 0


def _follow(call: Call) -> int:
    """Names those who stay behind for three looks: agents report once a second."""
    step, named = None, None
    behind: deque[Any] = deque(maxlen=3)
    for found in call.client.again_and_again(_STATUS, "The rotation goes on: rostra connect ca status"):
        behind.append(found["Stragglers"])
        if found["Step"] != step:
            step = found["Step"]
            say(_STEPS[step])
        elif behind.count(behind[-1]) == behind.maxlen and behind[-1] != named:
            named = behind[-1]
            _say_stragglers(found)
        if step not in ("distributing", "renewing"):
            break
    return 0 if step == "retiring" else 2


def _say_status(found: dict[str, Any]) -> None:
    say(f"Provider: {found['Provider']}", f"Health:   {found['Health']}")
    if found["Step"]:
        say(f"Step:     {found['Step']}")
    for alarm in found["Alarms"]:
        say(f"  {alarm}")
    for warning in found.get("Warnings", ()):
        say(f"Warning:  {warning}")
    roots = [
        (one["ID"][:11], one["Role"], one["Key"], one["TrustedUntil"], one["IntermediateEnds"])
        for one in found["Roots"]
    ]
    say("", columns([("Root", "Role", "Key", "Trusted until", "Intermediate ends"), *roots]))
    bundles = [
        (
            " + ".join(root_id[:11] for root_id in one["Roots"]) or "unknown",
            str(one["Count"]),
            " ".join(one["Nodes"][:_NAMED_MAX]) + (" …" if one["Count"] > _NAMED_MAX else ""),
        )
        for one in found["Bundles"]
    ]
    say("", columns([("Bundle", "Count", "Nodes"), *bundles]), "", _STEPS[found["Step"]])
    _say_stragglers(found)


def _say_stragglers(found: dict[str, Any]) -> None:
    if not found["Stragglers"]:
        return
    say(
        {"": "A rotation would wait for:", "retiring": "-finish would be refused for:"}.get(
            found["Step"], "It waits for:"
        )
    )
    for one in found["Stragglers"]:
        say(f"  {one['Node']}: {one['Holder'] or 'its agent'} {one['Why']}")
    if found["More"]:
        say(f"  and {found['More']} more")
    if found["Step"] == "distributing":
        fate = "It still takes new leaves" if found["CrossSigned"] else "It is cut off until it has the new root"
        say(f"To go on without a node: rostra connect ca rotate -resume -force=NODE. {fate}.")


def _look(call: Call) -> Any:
    with failing("Error querying the CA"):
        return call.client.get(_STATUS)


def _change(call: Call, what: str, body: Any = None, **query: str) -> bool:
    """Whether a rotation has begun."""
    answer = call.client.put(path("connect", "ca", what), body, {**query, "force": call["force"]})
    for warning in answer.warnings:
        note(f"Warning: {warning}")
    return "x-rostra-rotation" in map(str.lower, answer.headers)


def _command(usage: str, summary: str, run: Any, *flags: Flag, text: str = "", takes: int | None = 0) -> Command:
    return Command(f"connect ca {usage}", summary, run, flags, "server", text, takes)


_FORCE = Flag("force", "Do not wait for this node, though it may be cut off. Can be repeated.", "texts")
COMMANDS = {
    "ca get-config": _command("get-config [options]", "Display the configuration of the CA", _get_config),
    "ca set-config": _command(
        "set-config -config-file FILE [options]",
        "Replace the configuration of the CA",
        _set_config,
        Flag("config-file", "JSON, as get-config prints it; - is standard input."),
        Flag("force-without-cross-signing", "Without effect: nodes are forced by name.", "switch"),
        _FORCE,
    ),
    "ca status": _command(
        "status [options]", "Display the roots, and who holds them", _status, FORMAT, text="Exit status 2: an alarm."
    ),
    "ca rotate": _command(
        "rotate [options]",
        "Change to a new root once all trust it",
        _rotate,
        Flag("plan", "Only show who holds which bundle, and for whom a rotation would wait.", "switch"),
        Flag("detach", "Do not wait. It goes on by itself in any case.", "switch"),
        Flag("pause", "Keep the new root from signing.", "switch"),
        Flag("resume", "Go on, also without the nodes of -force.", "switch"),
        Flag("rollback", "Give the new root up. Where it signs already, the former one does again.", "switch"),
        Flag("finish", "Stop trusting former roots now, as after a theft of their key.", "switch"),
        _FORCE,
        text="It waits until all built-in proxies have new leaves. Exit status 2: somebody has paused or ended it.",
    ),
    "ca csr": _command("csr [options]", "Print a request for an intermediate, for your own root to sign", _csr),
    "ca import": _command(
        "import [options] FILE...", "Take that intermediate, and the chain up to its root", _import, _FORCE, takes=None
    ),
}
