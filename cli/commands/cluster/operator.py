"""`rostra operator`: Raft peers, autopilot, the health guard, feature levels, node keys and usage."""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress

from rostra.cli.api import ApiError, path
from rostra.cli.command import FORMAT, Call, Command, Flag
from rostra.cli.commands.cluster import cluster_ca
from rostra.cli.errors import Failed, failing
from rostra.cli.output import columns, joined, note, say
from rostra.wire.values.shell import shell_words

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any

_RAFT = path("operator", "raft", "configuration")
_PEER = path("operator", "raft", "peer")
_TRANSFER = path("operator", "raft", "transfer-leader")
_AUTOPILOT = path("operator", "autopilot", "configuration")
_STATE = path("operator", "autopilot", "state")
_FEATURES = path("operator", "features")
_GUARD = path("operator", "guard")
_GUARD_IS_OFF = "The health guard is off. To enable it, run `rostra operator guard set-config -percent=50`."

# -- raft --------------------------------------------------------------------------------------------------------------


def _add_commit_indexes(call: Call, rows: list[list[str]]) -> None:
    """Add each server's last Raft index, and its distance from the leader's, to the table of peers."""
    with failing("Error getting the servers' indexes"):
        servers = call.client.get(_STATE)["Servers"]
    leader = max((one["LastIndex"] for one in servers.values() if one["Status"] == "leader"), default=0)
    rows[0] += ["Commit Index", "Trails Leader By"]
    for row in rows[1:]:
        if (server := servers.get(row[1])) is None:
            row += ["-", "-"]
            continue
        behind = max(0, leader - server["LastIndex"])
        row += [
            str(server["LastIndex"]),
            "-" if server["Status"] == "leader" else f"{behind} commit{'s' * (behind != 1)}",
        ]


def _list_peers(call: Call) -> None:
    try:
        found = call.client.get(_RAFT)
    except Failed as e:
        hint = " (try -stale)" if isinstance(e, ApiError) and "No cluster leader" in e.text else ""
        raise Failed(f"Error getting peers: {e}{hint}") from e
    if call.print_if_json(found):
        return
    rows = [["Node", "ID", "Address", "State", "Voter", "RaftProtocol"]]
    for server in found["Servers"] or ():
        voter = "true" if server["Voter"] else "false"
        rows.append(
            [server["Node"], server["ID"], server["Address"], _state_of(server), voter, server["ProtocolVersion"]]
        )
    if call["detailed"]:
        _add_commit_indexes(call, rows)
    say(columns(rows))
    waiting = found.get("Waiting") or ()
    names = [server["Node"] for server in waiting]
    for server in waiting:  # on stderr: scripts count the lines of the table
        name = server["Node"]
        which = name if names.count(name) == 1 else f"-id={server['ID']}"
        step = server.get("Problem") or f"rostra operator raft add-peer {shell_words(which)}"
        heard = f", last seen {server['LastHeard']} ago" if server.get("LastHeard") else ""
        note(f"{name} ({server['Address']}, id {server['ID']}{heard}) is waiting to be admitted: {step}")


def _state_of(server: Mapping[str, object]) -> str:
    suffrage = str(server.get("Suffrage") or "voter")
    if server["Leader"]:
        return "leader"
    return "follower" if suffrage == "voter" else suffrage


def _remove_peer(call: Call) -> None:
    address = call["address"]
    server_id = call["id"]
    if call.args and (address or server_id):
        raise Failed("Error removing peer: give exactly one of a name, -id and -address")
    server_id = server_id or "".join(call.args)  # agents accept a name as the ID
    with failing("Error removing peer"):
        if not address and not server_id:
            raise Failed("an address or id is required for the peer to remove")
        if address and server_id:
            raise Failed("cannot give both an address and id")
        call.client.put(_PEER, query={"address": address or None, "id": server_id or None}, method="DELETE")
    if address:
        say(f'Removed peer with address "{address}"')
    else:
        say(f'Removed peer with id "{server_id}"')


def _add_peer(call: Call) -> None:
    if len(call.args) + bool(call["id"]) != 1:
        raise Failed("Error adding peer: give the name of one waiting server, or its -id")
    query = {"id": call["id"]} if call["id"] else {"name": call.args[0]}
    with failing("Error adding peer"):
        server = call.client.post(_PEER, query)
    say(f"Added {server['Node']} ({server['Address']}) as {server['Suffrage']}")
    if server["Suffrage"] == "learner":
        note("It becomes a voter once it has caught up and been stable for autopilot's ServerStabilizationTime.")


def _transfer_leader(call: Call) -> None:
    with failing("Error transferring leadership"):
        done = call.client.post(_TRANSFER, {"id": call["id"] or None})
    if not done.get("Success"):
        raise Failed("Error transferring leadership: it was not transferred")
    say("Success")
    if done.get("Leader"):
        note(f"The leader is {done['Leader']['Node']} ({done['Leader']['Address']}) now.")


# -- autopilot ---------------------------------------------------------------------------------------------------------


def _get_config(call: Call) -> None:
    with failing("Error querying Autopilot configuration"):
        config = call.client.get(_AUTOPILOT)
    if call.print_if_json(config):
        return
    for name in ("CleanupDeadServers", "LastContactThreshold", "MaxTrailingLogs", "MinQuorum"):
        say(f"{name} = {_shown(config.get(name, 0))}")
    say(f"ServerStabilizationTime = {config['ServerStabilizationTime']}")
    for name in ("RedundancyZoneTag", "UpgradeVersionTag"):
        config[name] = f'"{config.get(name, "")}"'
    for name in ("RedundancyZoneTag", "DisableUpgradeMigration", "UpgradeVersionTag"):
        say(f"{name} = {_shown(config.get(name, False))}")
    if "AutoAdmitServers" in config:
        say(f"AutoAdmitServers = {_shown(config['AutoAdmitServers'])}")


def _shown(value: object) -> str:
    return str(value).lower() if isinstance(value, bool) else str(value)


#: `min-quorum` is `MinQuorum` in the API.
_SETTINGS = (
    Flag(
        "cleanup-dead-servers",
        "Remove failed servers, but voters only if they are a minority, and their removal shrinks the"
        " quorum or frees a name for -auto-admit-servers.",
        "choice",
    ),
    Flag(
        "last-contact-threshold",
        'Longest time without contact with the leader for a healthy server, such as "200ms". At least four'
        " Raft heartbeats are always allowed.",
    ),
    Flag("max-trailing-logs", "Most Raft log entries that a healthy server may lag behind.", "whole"),
    Flag("min-quorum", "Do not remove failed servers if fewer voters than this would remain.", "whole"),
    Flag("server-stabilization-time", 'How long a new server must be healthy before it votes, such as "10s".'),
    Flag("auto-admit-servers", "Automatically admit new servers that hold the cluster secret.", "choice"),
    Flag("redundancy-zone-tag", "Consul Enterprise setting; the agent refuses to enable it."),
    Flag("disable-upgrade-migration", "Consul Enterprise setting; the agent refuses to enable it.", "choice"),
    Flag("upgrade-version-tag", "Consul Enterprise setting; the agent refuses to enable it."),
)


def _set_config(call: Call) -> None:
    """Update autopilot's configuration with check-and-set. Settings without a flag keep their values."""
    with failing("Error querying Autopilot configuration"):
        config = call.client.get(_AUTOPILOT)
    config.pop("AutoAdmitServers", None)  # omit it unless changed: only a server's agent may set it
    given = (flag.name for flag in _SETTINGS if call[flag.name] is not None)
    config |= {name.title().replace("-", ""): call[name] for name in given}
    with failing("Error setting Autopilot configuration"):
        done = call.client.put(_AUTOPILOT, config, {"cas": config["ModifyIndex"]}).text == "true"
    if not done:
        raise Failed("Configuration could not be atomically updated, please try again")
    say("Configuration updated!")


def _state(call: Call) -> None:
    try:
        state = call.client.get(_STATE)
    except Failed as e:
        hint = "; Consul supports this from version 1.9" if isinstance(e, ApiError) and e.code == 404 else ""
        raise Failed(f"Error querying Autopilot state: {e}{hint}") from e
    if not call.print_if_json(state):
        say(_pretty(state))


def _pretty(state: dict[str, Any]) -> str:
    head = [
        ("Healthy:", state["Healthy"]),
        ("Failure Tolerance:", state["FailureTolerance"]),
        ("Optimistic Failure Tolerance:", state.get("OptimisticFailureTolerance", 0)),
        ("Leader:", state["Leader"]),
    ]
    lines = [f"{name:<29} {_shown(value)}" for name, value in head]
    lines += ["Voters:", *(f"   {server_id}" for server_id in state.get("Voters") or ())]
    if state.get("ReadReplicas"):
        lines += ["Read Replicas:", *(f"   {server_id}" for server_id in state["ReadReplicas"])]
    lines.append("Servers:")
    for server_id, server in sorted((state.get("Servers") or {}).items()):
        lines.append(f"   {server_id}")
        for name in _OF_SERVER:
            lines.append(f"      {name + ':':<16} {_shown(server.get(name.replace(' ', ''), ''))}")
        if server.get("Reason"):
            lines.append(f"      {'Reason:':<16} {server['Reason']}")
        if server.get("Meta"):
            lines += ["      Meta", *(f'         "{key}": "{value}"' for key, value in sorted(server["Meta"].items()))]
    return joined(lines)


_OF_SERVER = (
    "Name",
    "Address",
    "Version",
    "Status",
    "Node Type",
    "Node Status",
    "Healthy",
    "Last Contact",
    "Last Term",
    "Last Index",
)


# -- health guard ------------------------------------------------------------------------------------------------------


def _guard_status(call: Call) -> None:
    """Show the health guard, which keeps failing instances in discovery when too many of a service fail at once."""
    with failing("Error reading the health guard"):
        found = call.client.get(_GUARD)
    if call.print_if_json(found):
        return
    if found["Percent"] == 100:
        say(_GUARD_IS_OFF)
    else:
        share = f"{found['Percent']}% of a service's instances (but at least {found['AtLeast']})"
        say(f"Failing health checks may remove up to {share} within {found['Window']}.")
    if not found["Held"]:
        say("No instance is held.")
        return
    rows = sorted([one["Service"], one["Node"], one["ServiceID"]] for one in found["Held"])
    say(columns([["Held", "Node", "Service ID"], *rows]))
    note(
        "These instances are failing, but clients still receive them. Remove them now with `rostra"
        " operator guard release [SERVICE]`."
    )


def _release_guard(call: Call) -> None:
    with failing("Error releasing the guard"):
        answer = call.client.put(path("operator", "guard", "release"), None, {"service": next(iter(call.args), None)})
    released = call.client.decoded(answer)["Released"]
    say(f"Instances taken out: {released}" if released else "No instance was held.")


def _set_guard(call: Call) -> None:
    window = None if call["window"] is None else f"{call['window'] * 1000:.0f}ms"
    given = {"Percent": call["percent"], "AtLeast": call["at-least"], "Window": window}
    if all(value is None for value in given.values()):
        raise Failed("Nothing to change: give -percent, -at-least or -window")
    with failing("Error setting the guard"):
        call.client.put(_GUARD, given)
    say("Configuration updated!")
    if call["percent"] is None:
        with suppress(Failed):  # the write has succeeded
            if call.client.get(_GUARD)["Percent"] == 100:
                note(_GUARD_IS_OFF)


# -- features ----------------------------------------------------------------------------------------------------------


def _list_features(call: Call) -> None:
    with failing("Error listing features"):
        found = call.client.get(_FEATURES)
    if call.print_if_json(found):
        return
    rows = [["Feature", "Level", "InForce", "Reason"]]
    for row in found["Features"]:
        rows.append([row["Name"], str(row["Level"]), _shown(row["InForce"]), row["Reason"] or "-"])
    say(columns(rows))
    note(f"Feature level {found['Level']} is in force; the target is {found['Wanted']}.")
    if held := [f"{row['Node']} ({row['MaxLevel']})" for row in found.get("Servers", ()) if row.get("MaxLevel")]:
        note(f"It is held by max_feature_level on {', '.join(held)}.")
        note("To finish the upgrade, remove the setting on every node, and restart them one at a time.")


# -- node keys ---------------------------------------------------------------------------------------------------------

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


# -- usage -------------------------------------------------------------------------------------------------------------


def _instances(call: Call) -> None:
    is_everywhere = call["all-datacenters"]
    with failing("Error fetching usage information"):
        answer = call.client.get(path("operator", "usage"), {"global": "1"} if is_everywhere else None)
    if call.print_if_json(answer["Usage"]):
        return
    found = sorted(answer["Usage"].items())
    say(f"Billable Service Instances Total: {sum(usage['BillableServiceInstances'] for _, usage in found)}")
    for datacenter, usage in found:
        say(f"{datacenter} Billable Service Instances: {usage['BillableServiceInstances']}")
    if not call["connect"]:
        rows = [[datacenter, usage["Services"], usage["BillableServiceInstances"]] for datacenter, usage in found]
        _say_table("Billable Services", ["Services", "Service instances"], rows, is_everywhere)
    if not call["connect"] and not call["billable"]:
        _say_table("Nodes", ["Count"], [[datacenter, usage["Nodes"]] for datacenter, usage in found], True)
    if not call["billable"]:
        kinds = [(datacenter, kind) for datacenter, usage in found for kind in usage["ConnectServiceInstances"].items()]
        rows = [[datacenter, *kind] for datacenter, kind in kinds]
        _say_table("Connect Services", ["Type", "Service instances"], rows, is_everywhere)


def _say_table(title: str, head: list[str], rows: Sequence[Sequence[object]], shows_datacenter: bool) -> None:
    """Print a titled table. Each row starts with its datacenter, which is dropped unless `shows_datacenter`."""
    lines = [["Datacenter", *head], *([str(cell) for cell in row] for row in rows)]
    say("", title, columns(lines if shows_datacenter else [line[1:] for line in lines]))


COMMANDS = {
    **cluster_ca.COMMANDS,
    "guard status": Command(
        "operator guard status [options]",
        "Show the health guard's limits, and the failing instances that it holds",
        _guard_status,
        (FORMAT,),
        http_flags="server",
        example="rostra operator guard status",
    ),
    "guard release": Command(
        "operator guard release [SERVICE]",
        "Remove the failing instances that the health guard holds from query results",
        _release_guard,
        http_flags="server",
        max_args=1,
        text="With SERVICE, release the instances of that service and its sidecars. Otherwise release all.",
        example="rostra operator guard release web",
    ),
    "guard set-config": Command(
        "operator guard set-config [options]",
        "Enable the health guard, or change how many instances a service may lose at once",
        _set_guard,
        (
            Flag(
                "at-least",
                "Number of instances that may always be removed, however small the service is. Initially 3.",
                "whole",
            ),
            Flag(
                "percent",
                "Percentage of instances that may be removed per window. Initially 100, which disables the guard.",
                "whole",
            ),
            Flag(
                "window",
                "How long a removal counts against the limit, and how long an instance is held. Initially 10s.",
                "duration",
            ),
        ),
        http_flags="server",
        text="Settings that you omit keep their values.",
        example="rostra operator guard set-config -percent=30 -window=30s",
    ),
    "raft list-peers": Command(
        "operator raft list-peers [options]",
        "List the Raft peers, and the servers that are waiting to be admitted",
        _list_peers,
        (FORMAT, Flag("detailed", "Also show each server's Raft index, and how far it trails the leader.", "switch")),
        http_flags="server",
        text="With -stale, any server responds, even if the cluster has no leader.",
        example="rostra operator raft list-peers -detailed",
    ),
    "raft remove-peer": Command(
        "operator raft remove-peer [options] [NAME]",
        "Remove a server from the cluster",
        _remove_peer,
        (
            Flag("address", "Address (IP:port) of the server to remove."),
            Flag("id", "ID or name of the server to remove."),
        ),
        http_flags="server",
        max_args=1,
        text="The other servers then refuse it, even if it is running, until it is admitted again. With"
        " -auto-admit-servers, autopilot may do that by itself.",
        example="rostra operator raft remove-peer s3",
    ),
    "raft add-peer": Command(
        "operator raft add-peer [options] NAME",
        "Admit a server that is waiting to join",
        _add_peer,
        (Flag("id", "ID of the waiting server, if two have the same name."),),
        http_flags="server",
        max_args=1,
        text="The server joins as a learner or read replica and receives all cluster secrets, so make sure that"
        " it is yours. Only an agent on a server's host accepts this command, and only for its own datacenter.",
        example="rostra operator raft add-peer s4",
    ),
    "raft transfer-leader": Command(
        "operator raft transfer-leader [options]",
        "Make another server the leader",
        _transfer_leader,
        (Flag("id", "ID or name of the new leader. Default: the server with the most complete Raft log."),),
        http_flags="server",
        example="rostra operator raft transfer-leader -id=s2",
    ),
    "autopilot get-config": Command(
        "operator autopilot get-config [options]",
        "Show autopilot's configuration",
        _get_config,
        (FORMAT,),
        http_flags="server",
        example="rostra operator autopilot get-config",
    ),
    "autopilot set-config": Command(
        "operator autopilot set-config [options]",
        "Change autopilot's configuration",
        _set_config,
        _SETTINGS,
        http_flags="server",
        text="Settings that you omit keep their values.",
        example="rostra operator autopilot set-config -min-quorum=3",
    ),
    "autopilot state": Command(
        "operator autopilot state [options]",
        "Show the servers' health as autopilot sees it",
        _state,
        (FORMAT,),
        http_flags="server",
        example="rostra operator autopilot state",
    ),
    "feature list": Command(
        "operator feature list [options]",
        "List the features, and which of them older servers block",
        _list_features,
        (FORMAT,),
        http_flags="server",
        text="A feature is enabled once every server of the cluster supports it.",
        example="rostra operator feature list",
    ),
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
    "usage instances": Command(
        "operator usage instances [options]",
        "Count services, service instances and nodes",
        _instances,
        (
            Flag("all-datacenters", "Count in all datacenters.", "switch"),
            Flag(
                "billable",
                "Show only the instances of ordinary services, and the number of all service names. JSON is not"
                " filtered.",
                "switch",
            ),
            Flag(
                "connect",
                "Show only the billable totals and the mesh instances, without API gateways. JSON is not filtered.",
                "switch",
            ),
            FORMAT,
        ),
        http_flags="server",
        example="rostra operator usage instances -billable",
    ),
}
