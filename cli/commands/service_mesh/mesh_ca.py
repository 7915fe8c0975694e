"""`rostra connect ca`: configures the mesh CA, rotates its root, and shows which nodes a rotation waits for."""

from rostra.cli.api import path
from rostra.cli.command import ALWAYS_JSON, FORMAT, Call, Command, Flag, Run
from rostra.cli.errors import Failed, UsageError, failing
from rostra.cli.output import block, columns, say, tabbed_json
from rostra.cli.rotation_progress import RotationProgress
from rostra.runtime.parsing.inputs import read_json
from rostra.runtime.parsing.pem import CERTIFICATE, read_pem

TYPE_CHECKING = False
if TYPE_CHECKING:
    from rostra.cli.api_types import CaStatus

_STATUS = path("connect", "ca", "status")
_NAMED_MAX = 8
_STEPS = {
    "": "No rotation is under way.",
    "distributing": "Distributing the new root. It starts signing once every node trusts it.",
    "paused": "The rotation is paused before the new root signs. Resume it with: rostra connect ca rotate -resume",
    "renewing": "The active root is signing. Replacing the leaf certificates of the previous root.",
    "retiring": "Rotation complete.",
}
_BEGUN = "A rotation to the new root has started and continues in the background: see rostra connect ca status"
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
    with failing("Error creating the signing request"):
        say(block(call.client.decoded(call.client.put(path("connect", "ca", "csr")))["CSR"].strip()))


def _import(call: Call) -> None:
    if not call.args:
        raise UsageError("give the files with the intermediate's certificate and with its issuers, up to the root")
    chain = ""
    for name in call.args:
        text = read_pem(name)
        if "PRIVATE KEY" in text:
            raise Failed(f"{name} contains a private key, which must stay with you: give only certificates")
        if not (certificates := CERTIFICATE.findall(text)):
            raise Failed(f"{name} has no certificate as PEM, DER or PKCS #7")
        chain += "".join(f"{one}\n" for one in certificates)
    with failing("Error importing the chain"):
        say(_BEGUN if _change(call, "chain", {"Chain": chain}) else "The new intermediate certificate is now signing.")


def _status(call: Call) -> int:
    found = _get_status(call)
    if not call.print_if_json(found):
        _say_roots(found)
        say(_step_of(found))
        _say_stragglers(found)
    return 0 if found["Health"] == "passing" else 2


def _rotate(call: Call) -> int:
    step, *more = [name for name in ("plan", *_OTHER_STEPS) if call[name]] or ["begin"]
    if more:
        raise UsageError(f"-{step} and -{more[0]} cannot be combined")
    if step == "plan":
        _say_plan(_get_status(call))
        return 0
    with failing("Error rotating the root"):
        has_begun = _change(call, "rotation", step=step)
    if step == "begin" and not has_begun:
        say("The provider's root is the same as before. A new intermediate certificate is now signing.")
        say(
            "The previous intermediate stays valid until it expires. If it was compromised, create a new root"
            " at the provider and rotate again."
        )
    elif call["detach"] or step not in ("begin", "resume"):
        say(_step_of(_get_status(call)))
    else:
        return _follow(call)
    return 0


def _follow(call: Call) -> int:
    """Wait for the rotation. Return 2 if it was paused or cancelled meanwhile."""
    shown = RotationProgress("agents and proxies")
    for found in call.client.poll(_STATUS, "The rotation continues: see rostra connect ca status"):
        if found["Step"] not in ("distributing", "renewing"):
            break
        if shown.poll(_step_of(found), len(found["Stragglers"]) + found["More"]):
            shown.print_once(f"Waiting for {_straggler(one)}" for one in found["Stragglers"])
            shown.print_once(_how_to_skip(found))
    say(_step_of(found))
    return 0 if found["Step"] == "retiring" else 2


def _step_of(found: CaStatus) -> str:
    ends = [root["TrustedUntil"] for root in found["Roots"] if root["Role"] == "former"]
    if found["Step"] == "retiring" and ends:
        return f"{_STEPS['retiring']} The old root stays trusted until {max(ends)}."
    return _STEPS[found["Step"]]


def _say_plan(found: CaStatus) -> None:
    _say_roots(found)
    if found["Step"] not in ("", "retiring"):
        say(f"A rotation is already under way. {_step_of(found)}")
        _say_stragglers(found)
        return
    active = next(root["ID"][:11] for root in found["Roots"] if root["Role"] == "active")
    source = "Create a new root" if found["MakesRoots"] else "Take the new root, which you must supply first,"
    say(
        "A rotation would:",
        f"  1. {source} to replace {active} (provider: {found['Provider']}).",
        f"  2. Distribute it to {sum(bundle['Count'] for bundle in found['Bundles'])} node(s) and their proxies.",
        "  3. Sign with it once they all trust it, and replace the leaf certificates.",
        "  4. Keep trusting the old root until its last leaf certificate expires.",
    )
    _say_stragglers(found)
    say("Nothing was changed.")


def _say_roots(found: CaStatus) -> None:
    """Print the CA's health, its roots, and which nodes hold which of them."""
    say(f"Provider: {found['Provider']}", f"Health:   {found['Health']}")
    if found["Step"]:
        say(f"Step:     {found['Step']}")
    for alarm in found["Alarms"]:
        say(f"  {alarm}")
    for warning in found.get("Warnings", ()):
        say(f"Warning:  {warning}")
    for site in found.get("Sites", ()):
        if site["Refusal"]:
            say(f"Warning:  {site['Refusal']}")
        if site["WaitsForUs"]:
            say(f"Warning:  the rotation of {site['Name']} waits for this datacenter: {site['WaitsForUs']}")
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
    say("", columns([("Bundle", "Count", "Nodes"), *bundles]), "")


def _say_stragglers(found: CaStatus) -> None:
    if not found["Stragglers"]:
        return
    say(
        {"": "A rotation would wait for:", "retiring": "-finish would be refused for:"}.get(
            found["Step"], "Waiting for:"
        )
    )
    say(*(f"  {_straggler(one)}" for one in found["Stragglers"]))
    if found["More"]:
        say(f"  and {found['More']} more")
    for line in _how_to_skip(found):
        say(line)


def _straggler(one: dict[str, str]) -> str:
    return f"{one['Node']}: {one['Holder'] or 'its agent'} {one['Why']}"


def _how_to_skip(found: CaStatus) -> list[str]:
    if found["Step"] != "distributing":
        return []
    fate = "still accepts new leaf certificates" if found["CrossSigned"] else "is cut off until it has the new root"
    lines = [f"To continue without a node: rostra connect ca rotate -resume -force=NODE. That node {fate}."]
    if any(one["Node"].startswith("site:") for one in found["Stragglers"]):
        lines.append("The same applies to a linked site, with -force=site:NAME.")
    return lines


def _get_status(call: Call) -> CaStatus:
    with failing("Error querying the CA"):
        status: CaStatus = call.client.get(_STATUS)
    return status


def _change(call: Call, what: str, body: object = None, **query: str) -> bool:
    """Send a change to the CA and print its warnings. Return whether it started a rotation."""
    answer = call.client.put(path("connect", "ca", what), body, {**query, "force": call["force"]})
    answer.note_warnings()
    return "x-rostra-rotation" in map(str.lower, answer.headers)


def _command(usage: str, summary: str, run: Run, *flags: Flag, text: str = "", max_args: int | None = 0) -> Command:
    example = "\n".join(f"rostra connect ca {line}" for line in _EXAMPLES[usage.split()[0]])
    return Command(f"connect ca {usage}", summary, run, flags, "server", text, max_args, example=example)


_EXAMPLES = {
    "get-config": ["get-config > ca.json"],
    "set-config": ["set-config -config-file=ca.json"],
    "status": ["status"],
    "rotate": ["rotate -plan", "rotate"],
    "csr": ["csr > intermediate.csr"],
    "import": ["import intermediate.pem root.pem"],
}
_FORCE = Flag("force", "Do not wait for this node or for `site:NAME`, even if that cuts it off from the mesh.", "texts")
COMMANDS = {
    "ca get-config": _command(
        "get-config [options]", "Show the configuration of the mesh CA", _get_config, ALWAYS_JSON
    ),
    "ca set-config": _command(
        "set-config -config-file FILE [options]",
        "Replace the configuration of the mesh CA",
        _set_config,
        Flag("config-file", "JSON file in the format that get-config prints, or - for stdin. Required."),
        Flag("force-without-cross-signing", "Accepted for compatibility; has no effect. Use -force=NODE.", "switch"),
        _FORCE,
    ),
    "ca status": _command(
        "status [options]",
        "Show the roots of the mesh CA, and which nodes trust them",
        _status,
        FORMAT,
        text="Exit status 2: the CA's health is warning or critical.",
    ),
    "ca rotate": _command(
        "rotate [options]",
        "Rotate the root of the mesh CA without interrupting traffic",
        _rotate,
        Flag("plan", "Show what a rotation would do and which nodes it would wait for. Changes nothing.", "switch"),
        Flag("detach", "Do not wait. The rotation continues in the background.", "switch"),
        Flag("pause", "Pause a rotation that is under way. Refused once the new root is signing.", "switch"),
        Flag("resume", "Resume the rotation, without waiting for the nodes given with -force.", "switch"),
        Flag("rollback", "Abandon the new root. If it is already signing, the previous root signs again.", "switch"),
        Flag(
            "finish",
            "Stop trusting previous roots now, for example after their key was compromised."
            " Refused while a node may still use their leaf certificates, unless -force names it.",
            "switch",
        ),
        _FORCE,
        text="Waits until all built-in proxies have new leaf certificates, and names those that are still"
        " behind after about 15 seconds. Exit status 2: the rotation was paused or cancelled meanwhile.",
    ),
    "ca csr": _command(
        "csr [options]", "Print a signing request for an intermediate, to be signed by your own root", _csr
    ),
    "ca import": _command(
        "import [options] FILE...",
        "Import the signed intermediate and its chain up to the root",
        _import,
        _FORCE,
        max_args=None,
    ),
}
