"""`rostra operator …`: who the servers are, who leads, what they can do together, and whom nodes trust."""

from __future__ import annotations

from typing import Any

from rostra.cli import cluster_ca, guard
from rostra.cli.api import ApiError, path
from rostra.cli.command import FORMAT, Call, Command, Flag
from rostra.cli.errors import Failed, failing
from rostra.cli.output import columns, joined, note, say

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
    if call.said_as_json(found):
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
        step = server.get("Problem") or f"rostra operator raft add-peer {which}"
        heard = f", heard {server['LastHeard']} ago" if server.get("LastHeard") else ""
        note(f"{name} ({server['Address']}, id {server['ID']}{heard}) waits to be let in: {step}")


def _state_of(server: dict[str, Any]) -> str:
    suffrage = str(server.get("Suffrage") or "voter")
    if server["Leader"]:
        return "leader"
    return "follower" if suffrage == "voter" else suffrage


def _remove_peer(call: Call) -> None:
    address, server_id = call["address"], call["id"]
    if call.args and (address or server_id):
        raise Failed("Error removing peer: give a name, an -id or an -address, and only one of them")
    server_id = server_id or "".join(call.args)  # agents take a name for an id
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
        raise Failed("Error adding peer: the name of one waiting server, or its -id, must be given")
    query = {"id": call["id"]} if call["id"] else {"name": call.args[0]}
    with failing("Error adding peer"):
        server = call.client.post(_PEER, query)
    say(f"Added {server['Node']} ({server['Address']}) as {server['Suffrage']}")
    if server["Suffrage"] == "learner":
        note("It gets a vote once it has caught up and been stable for autopilot's ServerStabilizationTime.")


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
    if call.said_as_json(config):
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


def _shown(value: Any) -> str:
    return str(value).lower() if isinstance(value, bool) else str(value)


#: `min-quorum` is `MinQuorum` in the API.
_SETTINGS = (
    Flag("cleanup-dead-servers", "Remove failed servers when others keep the majority.", "choice"),
    Flag("last-contact-threshold", 'A server not heard for longer is not healthy, such as "200ms".'),
    Flag("max-trailing-logs", "A server that is more log entries behind is not healthy.", "whole"),
    Flag("min-quorum", "Never clean up below this many voting servers.", "whole"),
    Flag("server-stabilization-time", 'How long a new server must be healthy to get a vote, such as "10s".'),
    Flag("auto-admit-servers", "Let in new servers that hold the cluster secret, unasked.", "choice"),
    Flag("redundancy-zone-tag", "Of Consul Enterprise."),
    Flag("disable-upgrade-migration", "Of Consul Enterprise.", "choice"),
    Flag("upgrade-version-tag", "Of Consul Enterprise."),
)


def _set_config(call: Call) -> None:
    """Read, change, write back if nobody else did meanwhile: settings that are not named stay as they are."""
    with failing("Error querying Autopilot configuration"):
        config = call.client.get(_AUTOPILOT)
    config.pop("AutoAdmitServers", None)  # not given, it stays as it is; to set it takes an agent on a server's host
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
    except ApiError as e:
        hint = "; Consul has it from 1.9 on" if e.code == 404 else ""
        raise Failed(f"Error querying Autopilot state: {e}{hint}") from e
    except Failed as e:
        raise Failed(f"Error querying Autopilot state: {e}") from e
    if not call.said_as_json(state):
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
    if call.said_as_json(found):
        return
    rows = [["Feature", "Level", "InForce", "Reason"]]
    for row in found["Features"]:
        rows.append([row["Name"], str(row["Level"]), _shown(row["InForce"]), row["Reason"] or "-"])
    say(columns(rows))
    note(f"Level {found['Level']} is in force, {found['Wanted']} is wanted.")


# -- usage -------------------------------------------------------------------------------------------------------------


def _revoke(call: Call) -> None:
    if not call.args:
        raise Failed("Which node? rostra operator node revoke NODE")
    with failing("Error revoking the node"):
        call.client.put(path("operator", "node", call.args[0], "revoke"))
    say(f"{call.args[0]} is cut off, and its key is let in no more.")


def _list_revoked(call: Call) -> None:
    with failing("Error listing the revoked keys"):
        found = call.client.get(path("operator", "revoked-keys"))
    if not call.said_as_json(found):
        say(columns([["Node", "At", "Key"], *([one["Node"], one["At"], one["KeyHash"]] for one in found)]))


def _restore(call: Call) -> None:
    if not call.args:
        raise Failed("Which key? rostra operator node list-revoked shows them")
    with failing("Error restoring the key"):
        answer = call.client.put(path("operator", "revoked-key", call.args[0]), method="DELETE")
    say("It may come back." if answer.body.strip() == b"true" else "That key is not revoked.")


def _instances(call: Call) -> None:
    is_everywhere = call["all-datacenters"]
    with failing("Error fetching usage information"):
        answer = call.client.get(path("operator", "usage"), {"global": "1"} if is_everywhere else None)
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


def _say_table(title: str, head: list[str], rows: list[list[Any]], shows_datacenter: bool) -> None:
    """Each row begins with its datacenter."""
    lines = [["Datacenter", *head], *([str(cell) for cell in row] for row in rows)]
    say("", title, columns(lines if shows_datacenter else [line[1:] for line in lines]))


COMMANDS = {
    **cluster_ca.COMMANDS,
    **guard.COMMANDS,
    "raft list-peers": Command(
        "operator raft list-peers [options]",
        "Display the servers, and those that wait to be let in",
        _list_peers,
        (FORMAT, Flag("detailed", "Also show each server's Raft index, and how far it trails the leader.", "switch")),
        reach="server",
        takes=0,
        text="With -stale any server answers, also where there is no leader.",
    ),
    "raft remove-peer": Command(
        "operator raft remove-peer [options] [NAME]",
        "Remove a server from the cluster",
        _remove_peer,
        (
            Flag("address", "Address (IP:port) of the server to remove."),
            Flag("id", "ID or name of the server to remove."),
        ),
        reach="server",
        takes=1,
        text="The others refuse it from then on, alive or not, until it is let in again.",
    ),
    "raft add-peer": Command(
        "operator raft add-peer [options] NAME",
        "Let a server in that waits for it",
        _add_peer,
        (Flag("id", "ID of the waiting server, where two have its name."),),
        reach="server",
        takes=1,
        text="""
It becomes a learner and gets every secret of the cluster: be sure that it is yours.
Only the agents of servers' hosts take this command.""",
    ),
    "raft transfer-leader": Command(
        "operator raft transfer-leader [options]",
        "Make another server the leader",
        _transfer_leader,
        (Flag("id", "ID or name of the server to lead; default: the one that has the most of the log."),),
        reach="server",
        takes=0,
    ),
    "autopilot get-config": Command(
        "operator autopilot get-config [options]",
        "Display autopilot's configuration",
        _get_config,
        (FORMAT,),
        reach="server",
        takes=0,
    ),
    "autopilot set-config": Command(
        "operator autopilot set-config [options]",
        "Change autopilot's configuration",
        _set_config,
        _SETTINGS,
        reach="server",
        takes=0,
        text="Settings that are not given stay as they are.",
    ),
    "autopilot state": Command(
        "operator autopilot state [options]",
        "Display how autopilot judges the servers",
        _state,
        (FORMAT,),
        reach="server",
        takes=0,
    ),
    "feature list": Command(
        "operator feature list [options]",
        "Display what older servers keep from being used",
        _list_features,
        (FORMAT,),
        reach="server",
        takes=0,
        text="A feature is in force when every server of the cluster knows it.",
    ),
    "node revoke": Command(
        "operator node revoke NODE",
        "Cut a node off at once, and never let its key in again",
        _revoke,
        reach="agent",
        takes=1,
        text="For a host that was taken over or stolen. A server has to be removed first (raft remove-peer).",
    ),
    "node list-revoked": Command(
        "operator node list-revoked",
        "Display the keys that are let in no more",
        _list_revoked,
        (FORMAT,),
        reach="agent",
        takes=0,
    ),
    "node restore": Command(
        "operator node restore KEY", "Let a node in again, by the hash of its key", _restore, reach="agent", takes=1
    ),
    "usage instances": Command(
        "operator usage instances [options]",
        "Display how many services, instances and nodes there are",
        _instances,
        (
            Flag("all-datacenters", "Of all datacenters.", "switch"),
            Flag("billable", "Only services that are no part of the mesh itself.", "switch"),
            Flag("connect", "Only parts of the mesh.", "switch"),
        ),
        reach="server",
        takes=0,
    ),
}
