"""`rostra migrate retire`: the last step of a live migration on each host. An interrupted run can be repeated."""

import os

from rostra.cli.api import Client, Json, path
from rostra.cli.command import Call, Command, Flag
from rostra.cli.errors import Failed, UsageError, failing
from rostra.cli.firewall import migrate_redirect as network
from rostra.cli.migration.host.consul_agent import write
from rostra.cli.migration.host.consul_registrations import register
from rostra.cli.migration.host.migrate_grpc import require_moved_proxies
from rostra.cli.migration.host.migrate_host import HostPlan, plan_host
from rostra.cli.migration.host.migrate_host_rules import rules_to_consul, rules_to_front
from rostra.cli.migration.host.migrate_steps import (
    AS_ROOT,
    PREVIEW,
    STOP_S,
    UNCHANGED,
    consul_settings,
    host_status,
    needing_redirect,
    run_step,
    wait_until,
)
from rostra.cli.migration.migrate_source import FROM_CONFIG, FROM_FLAGS, source_client
from rostra.cli.output import note, say, warn
from rostra.runtime.migration.front import Port

#: The agent reads its files in the order of their names, and later ports replace earlier ones.
PORTS_FILE = "zz-consul-ports.json"
_OWN_TOKEN = path("acl", "token", "self")
_REGISTER_AGAIN = "Register it on Consul's port with a valid token, and try again"


def _retire(call: Call) -> None:
    status = host_status(call)
    if not status["Attached"]:
        say(f"This host is not attached to a Consul agent. {UNCHANGED}")
        return
    if not call["out"]:
        raise UsageError("-out is missing: name a file in the agent's -config-dir, for Consul's services and checks")
    if not status["Ports"]:
        raise Failed("this host is not fronted: run `rostra migrate front` first")
    network.require_tools()
    source = source_client(call)
    ports = [Port(*port) for port in status["Ports"]]
    ports_file = os.path.join(os.path.dirname(call["out"]), PORTS_FILE)
    write(ports_file, _as_settings(ports), is_preview=True)
    if not status["Retired"]:
        _rehearse(call, source, status)
    if call["preview"]:
        say(f"Consul's agent would leave its cluster and stop, and Rostra's would take its ports. {UNCHANGED}")
        return
    if not status["Retired"]:
        _take_over(call, source)
    if status.get("MovedPorts"):
        _stop_consul(call, source, set(status["MovedPorts"]))
        of_grpc = {port.of_consul for port in ports if port.is_grpc and not status["Retired"]}
        wait_until(lambda: not network.listening(of_grpc), STOP_S, "Consul's agent still runs: stop it")
    elif not status["HasPorts"]:
        _stop_consul(call, source, {port.of_consul for port in ports})
    run_step(call, "take-ports")
    write(ports_file, _as_settings(ports))
    network.redirect([])
    run_step(call, "end")
    network.remove_table(ports)
    say(f"Retired: Rostra's agent has Consul's ports. From its next restart it has only those, as {ports_file} says.")
    if rules := list(rules_to_front(ports)):  # before now, their clients would have reached Consul
        raise Failed("; ".join(rules))


def _plan(call: Call, source: Client) -> HostPlan:
    plan = plan_host(source, call["from-config"], call["out"], takes_over=True, keeps_ports=True)
    for service in (*plan.content["services"], *(one.body for one in plan.registrations if one.body)):
        if service.get("kind", "").endswith("-gateway"):  # its present Envoy has the ports, and reconnects to Rostra
            service.setdefault("proxy", {}).setdefault("config", {})["supervise"] = False
    return plan


def _rehearse(call: Call, source: Client, status: Json) -> None:
    """Raise Failed if the host cannot be retired without a loss."""
    consul_settings(source)
    plan = _plan(call, source)
    differences = [*plan.differences, *(_consul_only_hosts(call) if status["Final"] else ())]
    if call["preview"] and not status["Final"]:  # their clients would lose each other host that is retired
        differences += rules_to_consul(needing_redirect(status, [Port(*port) for port in status["Ports"]]))
    for line in (*plan.notes, *(f"Difference: {one}" for one in differences)):
        note(line)
    if differences and not call["force"]:
        raise Failed("nothing was changed: resolve the differences above, or accept them with -force")
    write(call["out"], plan.content, is_preview=True)
    for one in plan.registrations:
        if one.body and one.token and call.client.with_token(one.token).request("GET", _OWN_TOKEN).status == 403:
            raise Failed(f"the token of {one.what} no longer exists. {_REGISTER_AGAIN}")
    if left := [name for name, runner in status["Sidecars"].items() if runner == "consul"]:
        raise Failed(f"Consul's proxy still serves {', '.join(left)}: move each with `rostra migrate sidecar`")
    require_moved_proxies(call)


def _consul_only_hosts(call: Call) -> list[str]:
    """Describe the hosts that joined Consul after `finalize`.

    They count as differences, which -force accepts, because the list goes stale once Consul no longer responds.
    """
    with failing("Error asking the servers which hosts still use Consul"):
        names = call.client.get(path("operator", "migration")).get("ConsulOnlyHosts") or ()
    return [
        f"host {name} has only Consul, and would lose this host: start a Rostra agent and run `rostra migrate front`"
        " there, or remove it from Consul"
        for name in names
    ]


def _take_over(call: Call, source: Client) -> None:
    """Replace the copies of Consul's checks with their definitions. Registrations wait meanwhile."""
    run_step(call, "pause")
    try:
        plan = _plan(call, source)
        register(call.client, plan.registrations, _REGISTER_AGAIN)
        write(call["out"], plan.content)
        call.client.put(path("agent", "reload"))
        run_step(call, "force-retire" if call["force"] and plan.drops_checks else "retire")
    finally:
        run_step(call, "resume")


def _stop_consul(call: Call, source: Client, ports: set[int]) -> None:
    if network.listening(ports):
        say("Consul's agent now leaves its cluster and stops.")
        source.timeout_s = STOP_S
        try:
            source.put(path("agent", "leave"))
        except Failed as error:
            warn(f"Consul's agent has not confirmed that it left: {error}")
    if call["stop"]:
        network.run("sh", "-c", call["stop"])
    elif network.has_systemd() and "not-found" not in network.run("systemctl", "show", "-pLoadState", "consul.service"):
        network.run("systemctl", "disable", "--now", "consul.service")
    wait_until(lambda: not network.listening(ports), STOP_S, "Consul's agent still runs: stop it, and run this again")


def _as_settings(ports: list[Port]) -> Json:
    numbers = {port.protocol: port.of_consul for port in ports}
    addresses = {name: " ".join(port.host for port in ports if port.protocol == name) for name in numbers}
    return {"ports": numbers, "addresses": addresses}


RETIRE = Command(
    "migrate retire -from=ADDRESS -out=FILE [options]",
    "Stop this host's Consul agent for good, and take over its checks and ports",
    _retire,
    (
        Flag("from", "Address of this host's Consul agent, as for `migrate front`. Required."),
        *FROM_FLAGS[1:],
        FROM_CONFIG,
        Flag("out", "File in the agent's -config-dir for Consul's services, checks, tokens and settings. Required."),
        Flag("stop", "Shell command that keeps Consul's agent stopped. Default: disable consul.service."),
        Flag("force", "Retire despite differences. Checks that cannot be read are dropped.", "switch"),
        PREVIEW,
    ),
    http_flags="agent",
    text="The host must be fronted, and the sidecars of all hosts moved."
    " The migration must be final, except with -preview. Retire Consul's clients first, and its servers last. If"
    f" the command is interrupted, run it again. It writes Consul's ports to {PORTS_FILE}, next to -out." + AS_ROOT,
    example="rostra migrate retire -from=127.0.0.1:8500 -out=/etc/rostra.d/from-consul.json",
)
