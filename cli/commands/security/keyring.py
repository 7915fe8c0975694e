"""`rostra keyring`: Consul's command for gossip keys, kept for compatibility. Rostra has no gossip."""

from rostra.cli.api import ApiError, path
from rostra.cli.command import Call, Command, Flag
from rostra.cli.errors import Failed
from rostra.cli.output import joined, say

#: The progress message and HTTP method of each action flag.
_ACTIONS = {
    "install": ("Installing new gossip encryption key...", "POST"),
    "use": ("Changing primary gossip encryption key...", "PUT"),
    "remove": ("Removing gossip encryption key...", "DELETE"),
    "list": ("Gathering installed encryption keys...", "GET"),
    "list-primary": ("Gathering installed primary encryption keys...", "GET"),
}


_HINT = "Nodes use TLS, not gossip keys: to change `encrypt`, edit their configuration (docs/operate/shared-secret.md)"


def _keyring(call: Call) -> None:
    wanted = [name for name in _ACTIONS if call[name]]
    if len(wanted) != 1:
        raise Failed("Only a single action is allowed" if wanted else "Give one of -list, -install, -use and -remove")
    doing, method = _ACTIONS[wanted[0]]
    if call["relay-factor"] > 5:
        raise Failed("Error parsing relay factor: Relay factor must be in range: [0, 5]")
    if call["local-only"] and method != "GET":
        raise Failed("Error validating local-only: local-only can only be set for list requests")
    say(f"==> {doing}")
    query = {"relay-factor": call["relay-factor"] or None, "local-only": "true" if call["local-only"] else None}
    body = {"Key": call[wanted[0]]} if method != "GET" else None
    try:
        call.client.put(path("operator", "keyring"), body, query, method=method)
    except Failed as e:
        error = joined(["error: ", e.message], "")
        raise Failed(joined([error, _HINT]) if isinstance(e, ApiError) else error) from e


COMMANDS = {
    "": Command(
        "keyring [options]",
        "Accept Consul's keyring command, and report that Rostra has no gossip keys",
        _keyring,
        (
            Flag("install", "Install this key. It always fails."),
            Flag("use", "Encrypt with this key. It always fails."),
            Flag("remove", "Remove this key. It always fails."),
            Flag("list", "List the keys. It always fails.", "switch"),
            Flag("list-primary", "List the keys that are in use. It always fails.", "switch"),
            Flag("local-only", "Do not query other datacenters.", "switch"),
            Flag("relay-factor", "A number from 0 to 5; has no effect.", "whole", 0),
        ),
        http_flags="agent",
        example="rostra keyring -list",
    )
}
