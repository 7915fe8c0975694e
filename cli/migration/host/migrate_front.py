"""The commands of a live migration that run on each host: `attach`, `front`, `sidecar` and `host`.

`server/migration/__init__.py` defines the terms.
"""

import ipaddress
import socket
from functools import partial

from rostra.cli.api import Client, Json, path
from rostra.cli.command import FORMAT, Call, Command, Flag
from rostra.cli.errors import Failed, UsageError, failing
from rostra.cli.firewall import migrate_redirect as network
from rostra.cli.migration.host.consul_agent import write
from rostra.cli.migration.host.consul_host import ConsulHost
from rostra.cli.migration.host.migrate_drain import close_direct_connections, direct_connections, require_closable
from rostra.cli.migration.host.migrate_grpc import GRPC
from rostra.cli.migration.host.migrate_host import settings_only
from rostra.cli.migration.host.migrate_host_rules import rules_to_consul, rules_to_front
from rostra.cli.migration.host.migrate_own_ports import require_usual_ports
from rostra.cli.migration.host.migrate_steps import (
    AS_ROOT,
    PREVIEW,
    STOP_S,
    UNCHANGED,
    consul_settings,
    host_status,
    needing_redirect,
    probe_before,
    run_step,
    same_results,
    wait_until,
)
from rostra.cli.migration.migrate_source import FROM_CONFIG, FROM_FLAGS, source_client
from rostra.cli.output import columns, note, say, warn
from rostra.runtime.migration.front import REDIRECTED, Port, is_grpc_moved, listeners_of, with_grpc
from rostra.runtime.migration.front_obstacles import to_detaching, to_unfronting
from rostra.runtime.parsing.inputs import read_text
from rostra.wire.values.address import host_port

HAS_PROBLEMS = 2  # exit status


def _copy_settings(call: Call, host: ConsulHost) -> None:
    notes: list[str] = []
    if write(call["out"], settings_only(host, call["out"], notes), is_preview=call["preview"]):
        say(f"Consul's settings {'would be' if call['preview'] else 'were'} written to {call['out']}.")
        for line in notes:
            note(f"Note: {line}")
    if not call["preview"]:
        call.client.put(path("agent", "reload"))


def _attach_agent(call: Call, source: Client, ports: list[Port]) -> Json:
    """Tell Rostra's agent how to reach Consul's. The agent's user may not be able to read Consul's files itself."""
    if not source.address.startswith("http"):
        raise UsageError("-from must be an IPv4 address of this host, such as 127.0.0.1:8500")
    pem = {name: read_text(file) for name in ("ca-file", "client-cert", "client-key") if (file := call[f"from-{name}"])}
    consul_settings(source)
    host = ConsulHost(source, call["from-config"])
    access: Json = {"address": source.address, "token": source.secret, "ca_pem": pem.pop("ca-file", "")}
    access["is_server"] = bool(host.debug_config.get("ServerMode"))
    access["client_pem"] = "\n".join(pem.values())
    with failing("Error attaching Rostra's agent to Consul's"):
        status = run_step(call, "preview", **access)
        warn(*host.problems)
        if call["out"] and not status.get("Final"):  # `retire` adds the services to that file
            _copy_settings(call, host)
        name = "preview" if call["preview"] else "attach"
        return run_step(call, name, **access, ports=ports)


def _attach(call: Call) -> int:
    status = host_status(call)
    if call["undo"]:
        if not status["Attached"]:
            say(f"This host is not attached. {UNCHANGED}")
        elif obstacle := to_detaching(status):
            raise Failed(obstacle)
        elif call["preview"]:
            say(f"Rostra's agent would remove its copies of {status['Services']} services. {UNCHANGED}")
        else:
            run_step(call, "detach")
            network.remove_table(status["Ports"])
            say("Detached: Rostra's agent no longer follows Consul's agent. It keeps any settings that -out copied.")
        return 0
    outcome = "Already attached" if status["Attached"] else "Attached"
    status = _attach_agent(call, source_client(call), [])
    if call["preview"]:
        say(f"Rostra's agent would follow the services and checks of Consul's agent. {UNCHANGED}")
        return 0
    say(f"{outcome}: Rostra's agent follows {status['Services']} services of Consul's agent.")
    return _show_problems(status)


def _ports(settings: Json, first: int) -> list[Port]:
    """Choose the front ports. Consul's listener on 0.0.0.0 or :: accepts both IPv4 and IPv6."""
    wildcards = ("0.0.0.0", "::") if socket.has_dualstack_ipv6() else ("0.0.0.0",)
    return sorted(
        {
            Port(protocol, each, port, first + REDIRECTED.index(protocol) if protocol in REDIRECTED else 0)
            for protocol, host, port in listeners_of(settings)
            for each in (wildcards if ipaddress.ip_address(host).is_unspecified else (host,))
        }
    )


def _front(call: Call) -> int:
    network.require_tools()
    if call["undo"]:
        return _unfront(call, {"Attached": False} if call["force"] else host_status(call))
    before = host_status(call)
    source = source_client(call)
    ports = _ports(consul_settings(source), call["first-port"])
    ports = with_grpc(ports, is_moved=is_grpc_moved([Port(*port) for port in before.get("Ports", ())]))
    if before.get("WantsPorts") or before.get("MovedPorts"):  # Consul's configuration depends on them
        ports = [Port(*port) for port in before["Ports"]]
    if not before.get("Redirected") and not call["force"]:
        require_closable(ports)
    status = _attach_agent(call, source, ports)
    if not call["preview"] and not status["Redirected"] and _show_problems(status):
        raise Failed("this host is attached, but was not fronted: fix these problems, and run the command again")
    rows = [[protocol.upper(), host_port(host, port), str(front)] for protocol, host, port, front in ports if front]
    say(columns([["Protocol", "Consul's address", "Rostra's port"], *rows]), "")
    if any(port.front and not ipaddress.ip_address(port.host).is_loopback for port in ports):
        note("Note: this host's firewall sees Rostra's ports instead of Consul's, so it needs the same rules for both")
    ports = needing_redirect(status, ports)
    warn(*rules_to_consul(ports))
    if call["preview"]:
        count = len(direct_connections(ports))
        say(f"These ports would be redirected, and {count} open connections to Consul closed. {UNCHANGED}")
        return 0
    if status["Redirected"]:  # a repair, which must never return clients to Consul
        network.redirect(ports)
    else:
        with same_results(call, partial(_remove_redirect, call)):
            network.redirect(ports)
    closed = close_direct_connections(ports)
    with failing("The ports are redirected, but this host does not count as fronted yet; run the command again"):
        status = run_step(call, "front")
    if before["Fronted"] and before["Ports"] == status["Ports"] and not closed:
        say(f"This host is already fronted. {UNCHANGED}")
    else:
        say(f"Fronted: Rostra's agent answers on these ports. Closed {closed} older connections to Consul.")
    if ports and not network.has_systemd():
        note("Note: this host has no systemd, so run this command after each boot, before Consul's clients start")
    return _show_problems(status)


def _remove_redirect(call: Call) -> None:
    network.redirect([])
    run_step(call, "release")


def _unfront(call: Call, status: Json) -> int:
    if status.get("Home") == "rostra":
        raise Failed("Rostra is the home, so clients must not reach Consul: run `rostra migrate go-back` first")
    if obstacle := to_unfronting(status):
        raise Failed(obstacle)
    if call["force"]:
        require_usual_ports(call["from-config"])
    if call["preview"]:
        say(f"Clients would reach Consul's agent directly again. {UNCHANGED}")
        return 0
    if status["Attached"]:
        run_step(call, "unfront")
    network.redirect([])
    if status["Attached"]:
        run_step(call, "release")
        warn(*rules_to_front([Port(*port) for port in status["Ports"]]))
    if status.get("Redirected") or call["force"]:
        say("Clients reach Consul's agent directly. Each open connection moves after its next response.")
    else:
        say("This host is not fronted.")
    return 0


def _sidecar(call: Call) -> None:
    sidecars = host_status(call).get("Sidecars")
    if sidecars is None:
        raise Failed("this host is not attached to a Consul agent: run `rostra migrate attach` first")
    if not call.args or call.args[0] not in sidecars:
        raise UsageError(f"name the ID of a service with a sidecar; this host has {', '.join(sidecars) or 'none'}")
    service_id = call.args[0]
    runner = "Consul" if call["undo"] else "Rostra"
    if sidecars[service_id] == runner.lower():
        say(f"{runner}'s proxy already serves {service_id}. {UNCHANGED}")
        return
    proxy = call.client.get(path("agent", "service", f"{service_id}-sidecar-proxy"))
    public = int((proxy["Proxy"].get("Config") or {}).get("bind_port") or proxy["Port"])
    ports = {public, *filter(None, (one.get("LocalBindPort") for one in proxy["Proxy"].get("Upstreams") or ()))}
    shown = _shown(ports)
    network.require_tools()
    if not call["undo"]:
        run_step(call, "check-sidecar", service=service_id)
    if call["preview"]:
        if not call["undo"]:
            probe_before(call, service_id)
        say(f"{runner}'s proxy would serve {service_id} on the ports {shown}. {UNCHANGED}")
        return
    if not call["undo"] and not call["stop"] and network.listening(ports):
        raise Failed(f"Consul's proxy listens on the ports {shown}: give the command that stops it with -stop")
    if not call["undo"]:
        with same_results(call, partial(_undo_failed_move, call, service_id, ports), service_id):
            _run_sidecar(call, service_id, ports)
    else:
        _return_sidecar(call, service_id, ports)
        if not call["start"]:
            say(f"Stopped Rostra's proxy of {service_id}. Start Consul's proxy now.")
            return
    say(f"Moved: {runner}'s proxy serves {service_id} on the ports {shown}.")


def _run_sidecar(call: Call, service_id: str, ports: set[int]) -> None:
    with network.holding_connections(ports):
        if call["stop"]:
            network.run("sh", "-c", call["stop"])
        _await_free(ports)
        run_step(call, "run-sidecar", service=service_id)
        _await_proxy("Rostra", ports)


def _return_sidecar(call: Call, service_id: str, ports: set[int]) -> None:
    with network.holding_connections(ports):
        run_step(call, "return-sidecar", service=service_id)
        _await_free(ports)
        if call["start"]:
            network.run("sh", "-c", call["start"])
            _await_proxy("Consul", ports)


def _undo_failed_move(call: Call, service_id: str, ports: set[int]) -> None:
    if host_status(call)["Sidecars"].get(service_id) == "consul" and network.listening(ports):
        return  # Consul's proxy never stopped
    if call["stop"] and not call["start"]:  # the service would have no proxy at all
        raise Failed("-start is missing: run this command with -undo, and start Consul's proxy")
    _return_sidecar(call, service_id, ports)


def _await_free(ports: set[int]) -> None:
    wait_until(
        lambda: not network.listening(ports), network.HOLD_S, f"a proxy still listens on the ports {_shown(ports)}"
    )


def _await_proxy(runner: str, ports: set[int]) -> None:
    failure = f"{runner}'s proxy does not listen on the ports {_shown(ports)}: see its log and `rostra migrate host`"
    wait_until(lambda: network.listening(ports) == ports, STOP_S, failure)


def _shown(ports: set[int]) -> str:
    return ", ".join(map(str, sorted(ports)))


def _host(call: Call) -> int:
    status = host_status(call)
    if call.print_if_json(status):
        return HAS_PROBLEMS if status.get("Problems") else 0
    if not status["Attached"]:
        say("This host is not attached to a Consul agent.")
        return 0
    rows = [
        ["Consul's agent:", status["Consul"]],
        ["Home:", status["Home"].capitalize()],
        ["Fronted:", "yes" if status["Fronted"] else "no"],
        ["Services:", str(status["Services"])],
        *([f"Sidecar of {name}:", runner.capitalize()] for name, runner in status["Sidecars"].items()),
        *(["Needs `migrate grpc`:", name] for name in status.get("ConsulGRPCUsers", ())),
        ["Responses compared:", str(status["Compared"])],
    ]
    say(columns(rows), *(f"Difference: {one}" for one in status["Differences"]))
    return _show_problems(status)


def _show_problems(status: Json) -> int:
    for problem in status["Problems"]:
        say(f"Problem: {problem}")
    return HAS_PROBLEMS if status["Problems"] else 0


_FROM = (
    Flag(
        "from",
        "IPv4 address of this host's Consul agent: HOST:PORT, http://HOST:PORT or https://HOST:PORT."
        " Required, except with -undo.",
    ),
    *FROM_FLAGS[1:],
)
_OUT = Flag("out", "File in the agent's -config-dir, to which Consul's node metadata and settings are copied.")

HOST_COMMANDS = {
    "attach": Command(
        "migrate attach -from=ADDRESS [options]",
        "Make this host's agent follow the services and checks of its Consul agent",
        _attach,
        (
            *_FROM,
            FROM_CONFIG,
            _OUT,
            PREVIEW,
            Flag(
                "undo",
                "Stop following, and remove the copied services. First undo `migrate front` and `migrate sidecar`.",
                "switch",
            ),
        ),
        http_flags="agent",
        text="Consul's agent keeps running all checks. Rostra's agent uses the Consul token to create a narrower"
        " one, and stores only that. Exit status: 0 attached, 2 attached with a problem, such as a service that"
        " cannot be followed, 1 error." + AS_ROOT,
        example="rostra migrate attach -from=127.0.0.1:8500 -from-token-file=consul.token",
    ),
    "front": Command(
        "migrate front -from=ADDRESS [options]",
        "Redirect the HTTP, HTTPS and DNS ports of this host's Consul agent to Rostra's agent",
        _front,
        (
            *_FROM,
            FROM_CONFIG,
            _OUT,
            Flag(
                "first-port", "First of three free ports, to which HTTP, HTTPS and DNS are redirected.", "whole", 28500
            ),
            PREVIEW,
            Flag("undo", "Remove the redirect. Consul must be the home.", "switch"),
            Flag(
                "force",
                "Redirect even if the kernel cannot close the open connections to Consul."
                " With -undo: do not ask Rostra, for when it is down. After the cut-over, this loses writes.",
                "switch",
            ),
        ),
        http_flags="agent",
        text="Attaches the host if needed. Consul's agent keeps running, and HTTP requests are relayed to it until the"
        " cut-over. Open connections to Consul are closed once. The host's firewall needs the same rules for the"
        " three new ports as for Consul's. Consul's API must not listen on a Unix socket. Needs nft and ss." + AS_ROOT,
        example="rostra migrate front -from=127.0.0.1:8500 -from-token-file=consul.token -preview",
    ),
    "sidecar": Command(
        "migrate sidecar [options] SERVICE_ID",
        "Replace the Consul sidecar of one service with Rostra's, on the same ports",
        _sidecar,
        (
            Flag("stop", "Shell command that stops Consul's proxy for good."),
            PREVIEW,
            Flag("undo", "Stop Rostra's proxy, so that Consul's can run again.", "switch"),
            Flag(
                "start", "Shell command that starts Consul's proxy in the background: for -undo, or if the move fails."
            ),
        ),
        http_flags="agent",
        max_args=1,
        text="The host must be attached, and both clusters must have the same mesh root. Open connections through the"
        f" sidecar end. New ones wait for the new proxy, for up to {network.HOLD_S} s. Needs nft and ss." + AS_ROOT,
        example="rostra migrate sidecar -stop='systemctl disable --now web-sidecar' web",
    ),
    "grpc": GRPC,
    "host": Command(
        "migrate host [options]",
        "Show this host's part in the migration, and how Rostra's responses differ from Consul's",
        _host,
        (FORMAT,),
        http_flags="agent",
        text="Exit status: 0 no problem, 2 a problem stops the next phase, 1 error.",
        example="rostra migrate host",
    ),
}
