"""`rostra maint`: sets maintenance mode, which removes a node or service from health queries and DNS."""

from rostra.cli.api import path
from rostra.cli.command import FORMAT, Call, Command, Flag
from rostra.cli.commands.shared.local_agent import SOCKET_FLAG, as_root
from rostra.cli.commands.shared.serving import unattached_proxies
from rostra.cli.errors import Failed, failing
from rostra.cli.outage import without_servers
from rostra.cli.output import say, warn

_NODE_CHECK = "_node_maintenance"
_SERVICE_CHECK = "_service_maintenance:"
_ADVICE = f"without servers, run this as root on the agent's host, with {SOCKET_FLAG}"


def _maint(call: Call) -> None:
    enable = call["enable"]
    disable = call["disable"]
    service = call["service"]
    if enable and disable:
        raise Failed("Only one of -enable or -disable may be provided")
    if call["reason"] and not enable:
        raise Failed("Reason may only be provided with -enable")
    if service and not enable and not disable:
        raise Failed("Service requires either -enable or -disable")
    call = as_root(call)
    if not enable and not disable:
        _show(call)
        return
    doing, done = ("enabling", "enabled") if enable else ("disabling", "disabled")
    query = {"enable": "true" if enable else "false", "reason": call["reason"] or None}
    what = "service" if service else "node"
    where = path("agent", "service", "maintenance", service) if service else path("agent", "maintenance")
    with failing(f"Error {doing} {what} maintenance"), without_servers(_ADVICE):
        reply = call.client.put(where, query=query)
    reply.note_warning()
    if service and enable:
        warn(*unattached_proxies(call, service))
    if call.print_if_json({"Enabled": enable, "Service": service}):
        return
    say(f"{what.capitalize()} maintenance is now {done}" + (f' for "{service}"' if service else ""))


def _show(call: Call) -> None:
    with failing("Error getting checks"), without_servers(_ADVICE):
        checks = call.client.get(path("agent", "checks"))
    node = (
        {"Name": checks[_NODE_CHECK]["Node"], "Reason": checks[_NODE_CHECK]["Notes"]} if _NODE_CHECK in checks else None
    )
    services = [
        {"ID": check["ServiceID"], "Reason": check["Notes"]}
        for check_id, check in sorted(checks.items())
        if check_id.startswith(_SERVICE_CHECK)
    ]
    if call.print_if_json({"Node": node, "Services": services}):
        return
    if node:
        say("Node:", f"  Name:   {node['Name']}", f"  Reason: {node['Reason']}", "")
    for service in services:
        say("Service:", f"  ID:     {service['ID']}", f"  Reason: {service['Reason']}", "")


COMMANDS = {
    "": Command(
        "maint [options]",
        "Put a node or service into maintenance mode, or take it out",
        _maint,
        (
            Flag(
                "enable",
                "Enable maintenance mode: a critical check removes the target from ?passing queries, DNS and the mesh.",
                "switch",
            ),
            Flag("disable", "Disable maintenance mode.", "switch"),
            Flag("reason", "Reason for the maintenance, shown in the check's notes."),
            Flag("service", "ID of a service on this agent. Default: the whole node."),
            FORMAT,
        ),
        http_flags="agent",
        text="Without flags, lists what is in maintenance mode. The mode survives a restart of the agent,"
        " except with -dev. On the agent's host, root needs no token and no server.",
        example="rostra maint -enable -service=web -reason='kernel upgrade'\nrostra maint -disable -service=web",
    )
}
