"""`rostra connect`: the commands that manage the mesh CA, expose services and start proxies."""

from collections.abc import Mapping

from rostra.cli.api import Json, path
from rostra.cli.command import Call, Command, CommandTable, Flag, deferred
from rostra.cli.commands.service_mesh import mesh_ca
from rostra.cli.commands.setup.agent import help_with_settings
from rostra.cli.errors import Failed, UsageError, failing
from rostra.cli.output import say
from rostra.runtime.consul_version import is_called_consul
from rostra.wire.values.shell import shell_words


def _expose(call: Call) -> None:
    """Add a service to a listener of an ingress gateway, and allow the gateway to reach it."""
    gateway = _name(call, "ingress-gateway")
    service = _name(call, "service")
    if not 1 <= call["port"] <= 65535:
        raise UsageError("-port is required, and must be from 1 to 65535")
    pair = {"source": gateway, "destination": service}
    exact = path("connect", "intentions", "exact")
    with failing("Error looking up existing intention"):
        intention = call.client.find(exact, pair) or {}
    if intention.get("Action") == "deny" and not is_called_consul():
        raise Failed(
            f"An intention denies {gateway} => {service}, so nothing was changed. To end it, run:"
            f" rostra intention delete {shell_words(gateway, service)}"
        )
    with failing("Error fetching existing ingress gateway configuration"):
        entry = call.client.find(path("config", "ingress-gateway", gateway))
    entry = entry or {"Kind": "ingress-gateway", "Name": gateway}
    _add_service(call, entry, service)
    with failing("Error writing ingress config entry"):
        answer = call.client.put(path("config"), entry, {"cas": entry.get("ModifyIndex", 0)})
    if answer.text != "true":
        raise Failed("The ingress config entry was changed by someone else meanwhile; run the command again")
    say(f'Successfully updated config entry for ingress service "{gateway}"')
    answer.note_warnings()
    # An intention with permissions is kept: replacing it would allow the requests that it denies.
    if intention.get("Action") == "allow" or intention.get("Permissions"):
        say(f'Intention already exists for "{gateway}" -> "{service}"')
        return
    with failing("The gateway's entry was written, but not the intention; fix this and run the command again"):
        call.client.put(exact, {"SourceName": gateway, "DestinationName": service, "Action": "allow"}, pair)
    say(f'Successfully set up intention for "{gateway}" -> "{service}"')


def _name(call: Call, flag: str) -> str:
    """Return the service that a flag names as NAME, NAMESPACE/NAME or PARTITION/NAMESPACE/NAME."""
    *tenancy, name = call[flag].split("/")
    if not name:
        raise UsageError(f"-{flag} is required")
    if len(tenancy) > 2 or set(tenancy) - {"default"}:
        raise UsageError(f"-{flag}: there are no namespaces or partitions; give the name alone")
    return str(name)


def _add_service(call: Call, entry: Json, name: str) -> None:
    """Add the service to the listener on -port. If it is already there, only its hosts are replaced."""
    listeners = entry["Listeners"] = entry.get("Listeners") or []
    listener = next((one for one in listeners if one["Port"] == call["port"]), None)
    if listener is None:
        listeners.append(listener := {"Port": call["port"], "Protocol": call["protocol"]})
    if (protocol := listener.get("Protocol") or "tcp") != call["protocol"]:
        raise Failed(f'Listener on port {call["port"]} already configured with conflicting protocol "{protocol}"')
    services = listener["Services"] = listener.get("Services") or []
    service = next((one for one in services if one["Name"] == name), None)
    if service is None:
        services.append(service := {"Name": name})
    else:
        say(f'Updating service definition for "{name}" on listener with port {call["port"]}')
    service["Hosts"] = call["host"] or None


def _proxy(argv: list[str]) -> int:
    from rostra.connect_proxy import run

    return int(run.main(argv) or 0)


def _proxy_help() -> str:
    from rostra.connect_proxy import run

    return run.USAGE


def _proxies(argv: list[str]) -> int:
    from rostra.agent.process import proxies_unit

    return proxies_unit.main(argv)


def _envoy_commands() -> Mapping[str, Command]:
    from rostra.cli.commands.service_mesh import envoy

    return {"envoy": envoy.COMMAND}


def _redirect_commands() -> Mapping[str, Command]:
    from rostra.cli.commands.service_mesh import redirect
    from rostra.cli.firewall import redirect_keeper

    return {"keep-redirect": redirect_keeper.COMMAND, "redirect-traffic": redirect.COMMAND}


_PROXIES = (
    "Run this host's proxies in their own process, so that restarting the agent closes no"
    " connection.\n"
    "  Start it before the agent."
)

COMMANDS: CommandTable = {
    **mesh_ca.COMMANDS,
    **deferred(_envoy_commands, "envoy"),
    "expose": Command(
        "connect expose -ingress-gateway=NAME -service=NAME -port=PORT [options]",
        "Expose a mesh service through an ingress gateway",
        _expose,
        (
            Flag("ingress-gateway", "Name of the gateway. Required.", default=""),
            Flag("service", "Name of the service. Required.", default=""),
            Flag("port", "Port of the gateway's listener. Required.", "whole", 0),
            Flag(
                "protocol",
                "Protocol of the listener: tcp, http, http2 or grpc. It must match the service's protocol."
                " Default: tcp.",
                default="tcp",
            ),
            Flag(
                "host",
                "Host name to route to the service. Its earlier hosts on this listener are removed, even without -host."
                " Refused for a tcp listener.",
                "texts",
            ),
        ),
        http_flags="server",
        text="Writes the gateway's ingress-gateway entry, and an intention that allows the gateway to reach"
        " the service. An existing deny intention is replaced; one with L7 permissions is kept.",
        example="rostra connect expose -ingress-gateway=ingress -service=web -port=8080",
    ),
    **deferred(_redirect_commands, "keep-redirect", "redirect-traffic"),
    "proxies": Command(
        "connect proxies [options]",
        "Run this host's proxies independently of its agent",
        program=_proxies,
        program_help=lambda: help_with_settings("connect proxies", _PROXIES),
        example="rostra connect proxies -config-dir=/etc/rostra.d",
    ),
    "proxy": Command(
        "connect proxy -sidecar-for ID [options]",
        "Run the built-in proxy",
        program=_proxy,
        program_help=_proxy_help,
        example="rostra connect proxy -sidecar-for=web",
    ),
}
