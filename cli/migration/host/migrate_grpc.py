"""`rostra migrate grpc`: moves a host's gRPC ports, from which Nomad's sidecars and gateways get their configuration.

No Envoy may be connected meanwhile, because the two agents give its listeners and clusters different names.
"""

import time

from rostra.cli.api import path
from rostra.cli.command import Call, Command, Flag
from rostra.cli.errors import Failed, failing
from rostra.cli.firewall import migrate_redirect as network
from rostra.cli.migration.host.migrate_drain import close_direct_connections
from rostra.cli.migration.host.migrate_host_rules import rules_to_consul, rules_to_front
from rostra.cli.migration.host.migrate_steps import AS_ROOT, PREVIEW, UNCHANGED, host_status, needing_redirect, run_step
from rostra.cli.output import say, warn
from rostra.runtime.migration.front import MOVE_PROXIES, Port, is_grpc_moved, with_grpc

#: How long a host may take to report a change to the leader.
REPORT_S = 3.0
SHOWN_MAX = 10


def require_moved_proxies(call: Call) -> None:
    """Raise Failed if a proxy on any host depends on Consul's catalog, from which a retired host disappears."""
    until = time.monotonic() + REPORT_S
    while True:
        with failing("Error asking the servers which proxies still use Consul"):
            hosts = call.client.get(path("operator", "migration")).get("Hosts") or ()
        left = [f"{name} on {host['Node']}" for host in hosts for name in host["ConsulSidecars"]]
        silent = [host["Node"] for host in hosts if host["Attached"] and not host["Reporting"]]
        if not (left or silent) or time.monotonic() > until:
            break
        time.sleep(0.5)
    if left:
        raise Failed(
            f"these still use Consul's catalog, and would lose this host: {_listed(left)}. There, {MOVE_PROXIES}"
        )
    if silent:  # `finalize` needs a report from every host, and a host that fails later must not block all others
        warn(f"these hosts do not report whether their proxies still use Consul: {_listed(silent)}")


def _listed(names: list[str]) -> str:
    return ", ".join(names[:SHOWN_MAX]) + (", and more" if len(names) > SHOWN_MAX else "")


def _grpc(call: Call) -> None:
    status = host_status(call)
    if not status.get("Redirected") or status["Retired"]:
        raise Failed("this host is not fronted: run `rostra migrate front` first")
    network.require_tools()
    present = [Port(*port) for port in status["Ports"]]
    moved = with_grpc(present, is_moved=True)
    if call["undo"]:
        if status["Final"]:
            raise Failed("the migration is final, so Consul's catalog is no longer complete")
        _require_no_envoy({port.front for port in moved if port.is_grpc}, "Rostra")
        warn(*rules_to_front([port for port in moved if port.is_grpc]))
    else:
        run_step(call, "check-grpc")
        _require_no_envoy({port.of_consul for port in moved if port.is_grpc}, "Consul")
        warn(*rules_to_consul([port for port in moved if port.is_grpc]))
    numbers = ", ".join(sorted({str(port.of_consul) for port in moved if port.is_grpc}))
    agent = "Consul's agent" if call["undo"] else "Rostra's agent"
    if not numbers:
        say(f"Consul's agent has no gRPC port. {UNCHANGED}")
    elif call["preview"]:
        say(f"{agent} would serve Envoys on port {numbers}. {UNCHANGED}")
    else:
        _move(call, with_grpc(present, is_moved=not call["undo"]))
        say(f"{agent} serves Envoys on port {numbers}. End the node's drain, and start its gateways.")


def _require_no_envoy(numbers: set[int], owner: str) -> None:
    listeners = " or ".join(f"sport = :{number}" for number in numbers)
    if numbers and (count := len(network.run("ss", "-Htn", "state", "established", listeners).splitlines())):
        raise Failed(
            f"Envoys are connected to {owner}'s gRPC port (connections: {count}): drain this Nomad node, stop the"
            " gateways, and move other sidecars with `rostra migrate sidecar`"
        )


def _move(call: Call, ports: list[Port]) -> None:
    """Change the redirect. If this is interrupted, the host reports that it uses Consul, which blocks `finalize`."""
    if is_grpc_moved(ports):
        status = run_step(call, "open-grpc")
        network.redirect(needing_redirect(status, ports))
        close_direct_connections([port for port in ports if port.is_grpc])
        run_step(call, "move-grpc")
    else:
        status = run_step(call, "return-grpc")
        network.redirect(needing_redirect(status, ports))


GRPC = Command(
    "migrate grpc [options]",
    "Move Consul's gRPC ports to Rostra's agent, for this host's Nomad sidecars and gateways",
    _grpc,
    (PREVIEW, Flag("undo", "Return the ports to Consul's agent.", "switch")),
    http_flags="agent",
    text="The host must be fronted, and no Envoy may be connected: drain the Nomad node first." + AS_ROOT,
    example="rostra migrate grpc -preview",
)
