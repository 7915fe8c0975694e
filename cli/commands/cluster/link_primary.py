"""`rostra link promote|follow|block|unblock|overrides`: operating a datacenter that has lost its primary."""

from typing import Any

from rostra.cli.api import path
from rostra.cli.command import FORMAT, Call, Command, Flag
from rostra.cli.commands.shared.host_denies import WITHOUT_SERVERS
from rostra.cli.errors import Failed, UsageError, failing
from rostra.cli.outage import without_servers
from rostra.cli.output import columns, say, warn
from rostra.wire.conventions.site_changes import describe
from rostra.wire.values.shell import shell_words

#: Above the agent's limit for a promotion or a comparison with the primary.
_WAIT_S = 70.0
_OVERRIDES = ("operator", "overrides")


def _change_primary(call: Call, action: str, body: dict[str, object]) -> Any:
    client = call.client
    client.timeout_s = _WAIT_S
    return client.decoded(client.put(path("operator", "primary", action), body, method="POST"))


def _promote(call: Call) -> int:
    with failing("Error promoting this datacenter"):
        result = _change_primary(call, "promote", {"Force": call["force"]})
    if call.print_if_json(result):
        return 0 if result["Done"] else 2
    previous = result["Previous"]
    warn(*result["Warnings"])
    for line in describe(result.get("Sites", ()), is_done=result["Done"]):
        say(line)
    if not result["Done"]:
        raise Failed("Nothing was changed. To promote this datacenter anyway, run: rostra link promote -force", 2)
    say(f"This datacenter is now the primary (epoch {result['Epoch']}).")
    if result["HandedOver"]:
        say(f"{previous} handed over without loss, and now follows it.")
    else:
        say(
            f"To make {previous} a secondary, run `rostra link follow` there with this datacenter's name.",
            f"If it is gone for good, run: rostra link remove {shell_words(previous)}",
        )
    return 0


def _follow(call: Call) -> int:
    if len(call.args) != 1:
        raise UsageError("give the name of the datacenter to follow")
    (name,) = call.args
    with failing(f"Error following {name}"):
        result = _change_primary(call, "follow", {"Datacenter": name, "Force": call["force"]})
    if call.print_if_json(result):
        return 0 if result["Done"] else 2
    for line in describe(result["Sites"], is_done=result["Done"]):
        say(line)
    if any(lost.startswith("token ") for lost in result["Lost"]):
        say("An agent that uses one of these tokens needs a new one: set it with `rostra acl set-agent-token`.")
        say("A service that was registered with one of them must be registered again, or its sidecar closes.")
    if not result["Done"]:
        raise Failed(
            f"Nothing was changed. Repeat in {name} the changes and deletions that you want to keep, and then run:"
            f" rostra link follow -force {shell_words(name)}",
            2,
        )
    say(f"This datacenter now follows {name} (epoch {result['Epoch']}).")
    return 0


def _target(call: Call) -> tuple[str, dict[str, str], str]:
    """Return the path and query of the override that the command line names, and its description."""
    if call["accessor-id"] and not call.args:
        return path(*_OVERRIDES, "token", call["accessor-id"]), {}, f"Token {call['accessor-id']}"
    if len(call.args) == 2 and not call["accessor-id"]:
        source, destination = call.args
        query = {"source": source, "destination": destination}
        return path(*_OVERRIDES, "intention"), query, f"{source} => {destination}"
    raise UsageError("give either -accessor-id=ID, or a source and a destination (-token is your own token)")


def _block(call: Call) -> None:
    where, query, what = _target(call)
    with failing("Error blocking"), without_servers(WITHOUT_SERVERS):
        is_new = call.client.decoded(call.client.put(where, None, query))
    say(f"{what} {'is now' if is_new else 'was already'} blocked in this datacenter only.")


def _unblock(call: Call) -> None:
    where, query, what = _target(call)
    with failing("Error unblocking"):
        existed = call.client.decoded(call.client.put(where, None, query, method="DELETE"))
    if not existed:
        raise Failed(f"{what} is not blocked in this datacenter; `rostra link overrides` lists what is")
    say(f"{what} is no longer blocked in this datacenter.")


def _overrides(call: Call) -> None:
    with failing("Error listing the overrides"):
        own = call.client.get(path(*_OVERRIDES))
        offered = call.client.get(path(*_OVERRIDES, "offered"))
    if call.print_if_json({"Local": own, "Offered": offered}):
        return
    rows = [(one.get("Datacenter", "(this one)"), *_described(one)) for one in (*own, *offered)]
    if rows:
        say(columns([("Datacenter", "Blocked", "To make it global"), *rows]))
    else:
        say("No local overrides")


def _described(override: dict[str, Any]) -> tuple[str, str]:
    """Return what an override blocks, and the command that has the same effect in all datacenters."""
    if override["Kind"] == "token":
        accessor = override["AccessorID"]
        return f"token {accessor}", shell_words("rostra", "acl", "token", "delete", f"-accessor-id={accessor}")
    pair = override["SourceName"], override["DestinationName"]
    end_of_flags = ["--"] if any(name.startswith("-") for name in pair) else []
    command = shell_words("rostra", "intention", "create", "-deny", "-replace", *end_of_flags, *pair)
    return " => ".join(pair), command + ("  # more specific intentions still win" if "*" in pair else "")


_ACCESSOR = Flag("accessor-id", "AccessorID of the token.")

COMMANDS = {
    "promote": Command(
        "link promote [options]",
        "Make this datacenter the primary",
        _promote,
        (
            Flag("force", "Promote even if the primary cannot hand over. Its last changes may be lost.", "switch"),
            FORMAT,
        ),
        http_flags="agent",
        text="Run it in a secondary, with a global token that has operator:write and acl:write. If replication"
        " catches up, a reachable primary hands over without loss and becomes a secondary. Otherwise the"
        " command lists what each datacenter would lose and get back. Other secondaries switch too, unless"
        " their primary still works. Exit status: 0 promoted, 2 -force is needed, 1 error.",
        example="rostra link promote",
    ),
    "follow": Command(
        "link follow [options] DATACENTER",
        "Make this datacenter follow a primary",
        _follow,
        (Flag("force", "Follow even if this datacenter loses data or revocations.", "switch"), FORMAT),
        http_flags="agent",
        text="The primary's policies, roles, global tokens, configuration entries and intentions replace those of this"
        " datacenter. The command first lists what would be lost or come back. It needs operator:write and acl:write."
        " Exit status: 0 following, 2 -force is needed, 1 error.",
        max_args=None,
        example="rostra link follow dc2",
    ),
    "block": Command(
        "link block [options] [SRC DST]",
        "Block a token, or calls between two services, in this datacenter only",
        _block,
        (_ACCESSOR,),
        http_flags="agent",
        text="It works without the primary, and a block stays until you remove it. Blocking a token needs acl:write."
        " The block of a deleted token is not listed, but applies again if a restore brings the token back."
        " Blocking calls needs permission to write that intention, wins over every intention, and"
        " closes open connections. SRC and DST may be '*'.",
        max_args=None,
        example="rostra link block -accessor-id=6a1253d2-1785-24fd-91c2-f8e78c745511\nrostra link block web db",
    ),
    "unblock": Command(
        "link unblock [options] [SRC DST]",
        "Remove a block that `link block` added",
        _unblock,
        (_ACCESSOR,),
        http_flags="agent",
        max_args=None,
        example="rostra link unblock web db",
    ),
    "overrides": Command(
        "link overrides [options]",
        "List the blocks of this datacenter, and in the primary those of its secondaries",
        _overrides,
        (FORMAT,),
        http_flags="agent",
        text="Each is shown with the command that makes it global. A secondary's block never applies elsewhere by"
        " itself.",
        example="rostra link overrides",
    ),
}
