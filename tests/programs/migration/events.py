"""The routine events of the weeks that a migration lasts, in a seeded order in each phase.

No lock may have two running holders, no healthy instance may leave DNS, no failed one may stay, no acknowledged write
may be lost, and the way back must stay open. The hosts have no systemd: a reboot kills and starts their processes.
"""

import signal
from argparse import Namespace
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from random import Random

from rostra.cli.firewall.migrate_redirect import redirect
from rostra.runtime.migration.front import Port
from tests.programs.migration.clusters import ROSTRA_PORTS
from tests.programs.migration.fleet import Fleet
from tests.programs.migration.hosts import Host, Hosts, wait_until
from tests.programs.migration.record import Record
from tests.support.processes import Processes, gone, send

PHASES = ("following", "fronted", "writing-behind", "final")
AGENTS = ("consul", "rostra")
CONSUL_GOSSIP_PORT = 8301


class EventfulMigration:
    def __init__(self, options: Namespace, processes: Processes, record: Record) -> None:
        record.say(f"seed {options.seed}")
        self._options = options
        self._record = record
        self._fleet = Fleet(Hosts(processes, options.servers, clients=2, spares=4 * len(options.phases)), record)

    def run(self) -> None:
        fleet = self._fleet
        operator = fleet.operator
        with self._step("follow"):
            operator.follow()
            for host in fleet.hosts.all:
                operator.attach(host)
        self._draw_events("following")
        self._remove_added_hosts()
        with self._step("front"):
            for host in fleet.hosts.all:
                operator.front(host)
        self._draw_events("fronted")
        self._remove_added_hosts()
        with self._step("cut over"):
            operator.move("cut-over")
        self._draw_events("writing-behind")
        with self._step("go back"):
            operator.move("go-back")
            fleet.lock.holder()
        self._remove_added_hosts()
        with self._step("cut over again, and finalize"):
            operator.move("cut-over")
            operator.finalize()
        self._draw_events("final")
        self._remove_added_hosts()
        with self._step("retire"):
            for host in reversed(fleet.hosts.all):
                operator.retire(host)
            wait_until("the migration has ended", lambda: operator.status()["Phase"] == "none")
            fleet.lock.holder()

    @contextmanager
    def _step(self, name: str) -> Iterator[None]:
        self._record.begin(name)
        yield
        self._fleet.check()

    def _draw_events(self, phase: str) -> None:
        self._fleet.phase = phase
        names = self._options.events if phase in self._options.phases else []
        # Each event has its own generator, so that a run with fewer events makes the same choices in the same order.
        draws = {name: Random(f"{self._options.seed} {phase} {name}") for name in names}
        for name in sorted(draws, key=lambda name: draws[name].random()):
            with self._step(f"{phase}: {name}"):
                EVENTS[name](self._fleet, draws[name])
            if phase == "writing-behind":
                self._fleet.operator.check_way_back()

    def _remove_added_hosts(self) -> None:
        for host in self._fleet.added.copy():
            with self._step(f"{host.name} leaves"):
                self._fleet.remove(host, is_graceful=True)

    def verdict(self) -> list[str]:
        """Print the results, and return each broken guarantee."""
        self._record.stop()
        print(self._record.table(), f"seed {self._options.seed}", sep="\n")
        return self._record.violations + self._record.failures()


def flush_firewall(fleet: Fleet, draw: Random) -> None:
    """Flush the rules of the lock's holder and of a server. The holder must still notice that it loses the lock."""
    host, pid = fleet.lock.holder()
    session = fleet.ask("GET", fleet.lock.KEY)[0].get("Session")
    with fleet.outage(host):
        for one in (host, draw.choice(fleet.hosts.servers)):
            fleet.hosts.network.nft(one.name, "flush ruleset")
        if fleet.phase != "following":
            wait_until(
                "the redirect returns", lambda: host.ask(fleet.consul.management_token, "GET", "agent/migration")
            )
        if session:
            wait_until("the session ends", partial(fleet.ask, "PUT", f"session/destroy/{session}"))
        fleet.lock.holder(after_pid=pid)


def reboot_holder(order: tuple[str, ...], fleet: Fleet, _: Random) -> None:
    """Reboot the host of the lock's holder. Its instance fails meanwhile, and must leave DNS."""
    host, _ = fleet.lock.holder()
    app = fleet.apps[host]
    with fleet.discovery.changing(app), fleet.outage(host):
        app.is_healthy = False
        _reboot(fleet, host, order)


def reboot_server(fleet: Fleet, draw: Random) -> None:
    with fleet.outage(*fleet.with_consul):
        _reboot(fleet, draw.choice((fleet.consul, fleet.rostra)).leader(), tuple(draw.sample(AGENTS, 2)))


def _reboot(fleet: Fleet, host: Host, order: tuple[str, ...]) -> None:
    ports = [Port(*port) for port in fleet.rostra.ask("GET", "agent/migration", host=host)["Ports"]]
    fleet.power_off(host)
    if ports and host not in fleet.without_redirect:
        host.call(partial(redirect, ports))  # as rostra-front.service does, before both agents
    if "lock" in host.programs:
        fleet.lock.start(host)
    for agent in order:
        getattr(fleet, agent).start(host)
        port = CONSUL_GOSSIP_PORT if agent == "consul" else ROSTRA_PORTS["http"]
        wait_until(f"{agent} listens", partial(host.run, "ss", "-Htln", f"sport = :{port}"))
    _await_return(fleet, host)


def _await_return(fleet: Fleet, host: Host) -> None:
    for cluster in (fleet.consul, fleet.rostra):
        wait_until(f"{host.name} is back", partial(cluster.ask, "GET", "catalog/nodes?consistent", host=host))
        wait_until(f"{host.name} is alive", lambda cluster=cluster: not fleet.has_failed(cluster, host))


def restart_rostra_slowly(fleet: Fleet, _: Random) -> None:
    """Kill the holder's agent until another host runs the program. A host that is not fronted must notice nothing."""
    host, pid = fleet.lock.holder()
    affected = [] if fleet.phase == "following" else [host]
    with fleet.discovery.changing(*map(fleet.apps.get, affected)), fleet.outage(*affected):
        host.programs["rostra"].kill_tree()
        wait_until("Rostra misses the host", partial(fleet.has_failed, fleet.rostra, host))
        if affected:
            fleet.lock.holder(after_pid=pid)
        fleet.rostra.start(host)
        _await_return(fleet, host)


def restart_consul_slowly(fleet: Fleet, draw: Random) -> None:
    """Stop or kill the holder's Consul agent. Its instance fails while nothing checks it, and must leave DNS."""
    host, _ = fleet.lock.holder()
    app = fleet.apps[host]
    with fleet.discovery.changing(app), fleet.outage(host):
        host.programs["consul"].stop(draw.choice((signal.SIGTERM, signal.SIGKILL)), within_s=20)
        app.is_healthy = False
        fleet.discovery.expect(app.name, is_listed=False, but=host)
        fleet.consul.start(host)
        _await_return(fleet, host)


def own_ports(fleet: Fleet, _: Random) -> None:
    """Replace the redirect of a fronted lock holder, so that later events meet both kinds of host."""
    if fleet.phase == "following" or fleet.without_redirect:
        return
    host, _ = fleet.lock.holder()
    fleet.operator.own_ports(host)
    with fleet.discovery.changing(fleet.apps[host]), fleet.outage(host):
        host.programs["consul"].stop(within_s=20)
        fleet.consul.start(host)
        _await_return(fleet, host)
    fleet.operator.own_ports(host)
    fleet.without_redirect.add(host)


def reload_agents(fleet: Fleet, draw: Random) -> None:
    """Give a service a new tag, and reload both agents of its host and of a server."""
    app = fleet.apps[draw.choice(fleet.hosts.clients)]
    app.define(fleet.phase)
    for host in (app.host, draw.choice(fleet.hosts.servers)):
        for agent in draw.sample(AGENTS, 2):
            host.programs[agent].send(signal.SIGHUP)
    fleet.discovery.expect(f"{fleet.phase}.{app.name}", is_listed=True)


def rotate_migration_token(fleet: Fleet, _: Random) -> None:
    with fleet.rotating(fleet.consul.migration_token) as fleet.consul.migration_token:
        for host in fleet.with_consul:
            fleet.consul.configure(host)
        fleet.operator.follow()


def rotate_agent_token(kind: str, fleet: Fleet, _: Random) -> None:
    """Replace a token in the files of all Consul agents."""
    with fleet.rotating(fleet.consul.agent_tokens[kind]) as fleet.consul.agent_tokens[kind]:
        for host in fleet.with_consul:
            fleet.consul.configure(host)
            fleet.ask("PUT", "agent/reload", host=host)


def rotate_service_token(fleet: Fleet, draw: Random) -> None:
    app = fleet.apps[draw.choice(fleet.hosts.clients)]
    with fleet.rotating(app.token) as app.token:
        app.define()
        fleet.ask("PUT", "agent/reload", host=app.host)


def rotate_lock_token(fleet: Fleet, _: Random) -> None:
    """Restart `consul lock` with a new token."""
    _, pid = fleet.lock.holder()
    with fleet.rotating(fleet.lock.token) as fleet.lock.token:
        for host in fleet.hosts.clients:
            host.write("lock.token", fleet.lock.token)
        commands = [pid for host in fleet.hosts.clients for pid in fleet.lock.command_pids(host)]
        for command in commands:
            send(command, signal.SIGTERM)
        wait_until("the commands with the old token exit", partial(gone, commands))
    fleet.lock.holder(after_pid=pid)


def rotate_rostra_tokens(fleet: Fleet, draw: Random) -> None:
    """Replace Rostra's management token and the token of one of its agents, which Consul has never had."""
    rostra = fleet.rostra
    host = draw.choice(fleet.hosts.clients)
    management = fleet.create_token({"Policies": [{"Name": "global-management"}]})
    agent = fleet.create_token({"NodeIdentities": [{"NodeName": host.name, "Datacenter": "dc1"}]})
    old = [rostra.ask("GET", "acl/token/self")]
    old += [one for one in rostra.ask("GET", "acl/tokens") if f"agent of {host.name}," in one["Description"]]
    rostra.management_token = management
    rostra.ask("PUT", "agent/token/agent", {"Token": agent}, host=host)
    if fleet.operator.status()["Home"] == "rostra":  # otherwise Rostra refuses changes of ACLs
        for token in old:
            rostra.ask("DELETE", f"acl/token/{token['AccessorID']}")


def add_old_image(fleet: Fleet, _: Random) -> None:
    """Add a host with only Consul. After the cut-over, the status must name it as a problem."""
    host = fleet.add("consul")
    field = "Problems" if fleet.operator.status()["Home"] == "rostra" else "HostsLeft"
    wait_until(f"the status names {host.name}", lambda: host.name in str(fleet.operator.status()[field]))


def remove_host(fleet: Fleet, draw: Random) -> None:
    """Terminate a host without warning. Those that are left at the end of a phase leave gracefully."""
    candidates = [host for host in fleet.added if host in fleet.apps]
    fleet.remove(draw.choice(candidates or [fleet.add(*AGENTS)]), is_graceful=False)


EVENTS: dict[str, Callable[[Fleet, Random], object]] = {
    "flush": flush_firewall,
    "reboot-consul-first": partial(reboot_holder, AGENTS),
    "reboot-rostra-first": partial(reboot_holder, AGENTS[::-1]),
    "reboot-server": reboot_server,
    "slow-rostra": restart_rostra_slowly,
    "slow-consul": restart_consul_slowly,
    "own-ports": own_ports,
    "reload": reload_agents,
    "migration-token": rotate_migration_token,
    "agent-token": partial(rotate_agent_token, "agent"),
    "default-token": partial(rotate_agent_token, "default"),
    "service-token": rotate_service_token,
    "lock-token": rotate_lock_token,
    "rostra-tokens": rotate_rostra_tokens,
    "add-old-image": add_old_image,
    "add-new-image": lambda fleet, draw: fleet.add(*draw.sample(AGENTS, 2)),
    "add-rostra-only": lambda fleet, _: fleet.add("rostra"),
    "remove-host": remove_host,
}
