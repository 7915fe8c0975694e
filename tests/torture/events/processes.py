"""Crashes, freezes and reboots. The units bring a crashed process back."""

import contextlib
import signal
from collections.abc import Sequence

from tests.support.processes import freeze, is_alive, send
from tests.torture import damage, tails
from tests.torture.events.injection import ANY_HOST, ANY_SERVER, LEADER, Injection, kind
from tests.torture.fleet import CLIENTS, FleetHost, in_parallel
from tests.torture.reach import Part
from tests.torture.units import Unit


@kind("crash of the agent", ANY_HOST, (5, 5), weight=3)
def crash_agent(event: Injection) -> None:
    _crash(event, event.host.agent, Part.AGENT | Part.NODE)


@kind("crash of the server", ANY_SERVER, (5, 5), weight=2)
def crash_server(event: Injection) -> None:
    _crash(event, event.host.companion, Part.SERVER)


@kind("crash of the proxies", CLIENTS, (5, 5))
def crash_proxies(event: Injection) -> None:
    _crash(event, event.host.companion, Part.PROXIES)


@kind("frozen agent", ANY_HOST, (3, 25), weight=2)
def freeze_agent(event: Injection) -> None:
    _freeze(event, event.host.agent, Part.AGENT | Part.NODE)


@kind("frozen server", ANY_SERVER, (8, 25), weight=2, suits_last_release=False)
def freeze_server(event: Injection) -> None:
    _freeze(event, event.host.companion, Part.SERVER)


@kind("reboot", ANY_HOST, (1, 12), weight=3)
def reboot(event: Injection) -> str:
    return _cut_power(event, [event.host])


@kind("reboot of all servers", (LEADER,), (5, 20))
def reboot_servers(event: Injection) -> str:
    return _cut_power(event, event.fleet.servers)


@kind("damaged files", ANY_HOST, (1, 3))
def damage_files(event: Injection) -> str:
    """Reboot a host whose expendable files are damaged. Its operator registers the lost services again."""
    host = event.host
    with event.turn("services"):
        with event.turn("units"):
            event.touch(Part.HOST)
            power_off(event, host)
            with event.turn("disk"):
                damaged = damage.damage_expendable_files(host.data_dir, event.rng)
            event.hold()
            power_on(event, host)
        if not host.is_server:
            event.stage.applications.register(host)
    event.prove("the host has expendable files", lambda: damaged, 0)
    return f"{len(damaged)} files"


def power_off(event: Injection, host: FleetHost) -> None:
    """End a host's processes without a packet, as a power failure does."""
    pids = host.tree()
    event.fleet.network.unplug(host.name)
    event.stage.workloads.locks.kill(host)
    host.kill()
    event.prove("its processes are gone", lambda: pids and not any(map(is_alive, pids)), 5)


def power_on(event: Injection, host: FleetHost) -> None:
    event.fleet.network.plug(host.name)
    host.boot()


def _cut_power(event: Injection, hosts: Sequence[FleetHost]) -> str:
    torn = []
    with contextlib.ExitStack() as stack:
        for host in hosts:
            stack.enter_context(event.turn("units", host))
        stack.callback(in_parallel, lambda host: power_on(event, host), hosts)
        for host in hosts:
            event.stage.workloads.reach.touch(host.name, Part.HOST)
            power_off(event, host)
            if host.is_server:
                form = event.rng.choice(tails.KINDS)
                with contextlib.suppress(OSError):  # another event may have filled the disk
                    tails.spoil(host.data_dir / "server/raft", form, event.rng)
                    torn.append(f"{host.name} has a {form} tail")
        event.hold()
    return ", ".join(torn)


def _crash(event: Injection, unit: Unit, parts: Part) -> None:
    with event.turn("units"):
        pid = event.prove(f"{unit.name} runs", lambda: unit.pid)
        event.touch(parts)
        for each in unit.tree():
            send(each, signal.SIGKILL)
    event.prove(f"{unit.name} is replaced", lambda: unit.pid not in (0, pid))


def _freeze(event: Injection, unit: Unit, parts: Part) -> None:
    with event.turn("units"):
        pid = event.prove(f"{unit.name} is ready", lambda: unit.ready.is_set() and unit.pid)
        event.touch(parts)
        freeze(pid)  # it waits until the kernel shows that all threads have stopped
        with event.sick_server() if Part.SERVER in parts else contextlib.nullcontext():
            event.hold()
        send(pid, signal.SIGCONT)
