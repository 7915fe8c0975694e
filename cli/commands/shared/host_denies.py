"""`rostra intention block|unblock|blocks`, and the host denies that other commands show."""

from contextlib import suppress
from functools import partial

from rostra.cli.api import ApiError, Client, Json, path
from rostra.cli.command import FORMAT, Call, Command, Flag
from rostra.cli.commands.shared.local_agent import SOCKET_FLAG, as_root
from rostra.cli.errors import Failed, UsageError, failing
from rostra.cli.output import columns, note, say, warn
from rostra.wire.values.shell import shell_words

#: The advice for a deny that needs the servers.
WITHOUT_SERVERS = (
    "without servers, run `rostra intention block SRC DST` as root on each host of DST,"
    " or the Ansible play rostra.rostra.block"
)
PATH = path("connect", "host-denies")
_NODES_SHOWN_MAX = 8


class Blocked:
    """The host denies of one call. `applies` is false if the destination runs only on other hosts."""

    def __init__(self, rows: list[Json], applies: bool) -> None:
        self.rows = rows
        self.applies = applies

    @property
    def reason(self) -> str:
        nodes = sorted({row["Node"] or "(hidden by ACLs)" for row in self.rows})
        if len(nodes) > _NODES_SHOWN_MAX:
            nodes[_NODES_SHOWN_MAX:] = ["and more"]
        effect = "wins over every intention there" if self.applies else "has no effect until the destination runs there"
        return f"the host deny {self.rules} on {', '.join(nodes)} {effect}"

    @property
    def rules(self) -> str:
        return " or ".join(" => ".join(pair) for pair in self._pairs)

    @property
    def remedy(self) -> str:
        commands = (shell_words("rostra", "intention", "unblock", *pair) for pair in self._pairs)
        return f"as root on each such host: {'; '.join(commands)}"

    @property
    def _pairs(self) -> list[tuple[str, str]]:
        return sorted({(row["SourceName"], row["DestinationName"]) for row in self.rows})


def blocked(call: Call, source: str, destination: str) -> Blocked | None:
    """Return the known host denies of a call, or None if there are none."""
    try:
        rows = _read(call, {"source": source, "destination": destination})["Denies"]
    except Failed:  # Consul lacks the route; any other error recurs in the caller's next request
        return None
    return Blocked(rows, runs_on(call.client, destination, {row["Node"] for row in rows})) if rows else None


def runs_on(client: Client, service: str, nodes: set[str], datacenter: str = "") -> bool:
    """Return False only if all instances of a service are known to be on other nodes."""
    with suppress(Failed):
        instances = client.get(path("health", "connect", service), {"dc": datacenter or None})
        hosts = {row["Node"]["Node"] for row in instances}
        return not hosts or client.was_filtered or not nodes.isdisjoint({*hosts, ""})
    return True


def _read(call: Call, query: dict[str, str]) -> Json:
    """Return the denies that the token may see, and for root all of this host."""
    own = as_root(call).client
    local: Json = {"Denies": [], "IsComplete": False}
    is_read = False
    if own.address.startswith("unix://") and not own.datacenter:
        with suppress(ApiError):
            local["Denies"] = own.get(PATH, query | {"local": ""})["Denies"]
            is_read = True
    try:
        found: Json = call.client.get(PATH, query)
    except Failed:
        if is_read:
            return local
        raise
    return found | {"Denies": [*local["Denies"], *(row for row in found["Denies"] if row not in local["Denies"])]}


def _change(method: str, call: Call) -> int:
    if len(call.args) != 2:
        raise UsageError("give a source and a destination; '*' matches every service")
    source, destination = call.args
    query = {"source": source, "destination": destination, "force": "" if call.flags.get("force") else None}
    client = as_root(call).client
    with failing("Error changing the host deny"):
        reply = client.request(method, PATH, query, b"")
        if reply.status == 403 and "only root" in reply.text:
            raise Failed(f"run this as root on the agent's host, with {SOCKET_FLAG}")
        result = client.decoded(reply)
    if not call.print_if_json(result):
        states = ("was already", "is now") if method == "PUT" else ("was not", "is no longer")
        say(f"{source} => {destination} {states[result['Changed']]} blocked for calls that arrive at {result['Node']}.")
        if method == "PUT" and not result["HasDestination"]:
            note(f"Note: no service of this host matches {destination}; check the name, or run this on its hosts")
    if result["Unconfirmed"]:
        warn(
            f"these proxies have not confirmed it: {', '.join(result['Unconfirmed'])}. If they are running,"
            " they may still use the previous rules: see `rostra proxy status`, and restart or stop them"
        )
    return 2 if result["Unconfirmed"] else 0


def _list(call: Call) -> None:
    with failing("Error listing the host denies"):
        found = as_root(call).client.get(PATH, {"local": ""}) if call["local"] else _read(call, {})
    if not call.print_if_json(found):
        rows = [(row["Node"] or "(hidden)", row["SourceName"], row["DestinationName"]) for row in found["Denies"]]
        say(columns([("Node", "Source", "Destination"), *rows]) if rows else "No host denies are visible")
    if not found["IsComplete"]:
        warn("the servers have not listed the denies of all other hosts; run this command there with -local")


_TEXT = (
    "Run it as root on the host. It needs no server and no token. Either name may be '*'."
    " Exit status 2: the change is stored, but a proxy has not confirmed it."
)

COMMANDS = {
    "block": Command(
        "intention block [options] SRC DST",
        "Deny a caller at this host, whatever the intentions say",
        partial(_change, "PUT"),
        (
            Flag("force", "Set it even if a name looks like a list.", "switch"),
            FORMAT,
        ),
        http_flags="agent",
        text=f"{_TEXT}\n\nThis host's proxies and native services refuse the caller, and close its connections, until"
        " `rostra intention unblock`.",
        max_args=None,
        example="rostra intention block web db\nrostra intention block web '*'",
    ),
    "unblock": Command(
        "intention unblock [options] SRC DST",
        "Remove a host deny, so that the intentions decide again",
        partial(_change, "DELETE"),
        (FORMAT,),
        http_flags="agent",
        text=_TEXT,
        max_args=None,
        example="rostra intention unblock web db",
    ),
    "blocks": Command(
        "intention blocks [options]",
        "List the host denies of all hosts",
        _list,
        (Flag("local", "Only those of this host. Root needs no token for that.", "switch"), FORMAT),
        http_flags="agent",
        example="rostra intention blocks",
    ),
}
