"""`rostra operator`: Raft peers, autopilot, feature levels and usage, and the list of all its subcommands."""

from collections.abc import Mapping, Sequence

from rostra.cli.api import ApiError, path
from rostra.cli.command import FORMAT, Call, Command, Flag
from rostra.cli.commands.cluster import cluster_ca, health_guard, node_keys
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
    **health_guard.COMMANDS,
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
    **node_keys.COMMANDS,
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
