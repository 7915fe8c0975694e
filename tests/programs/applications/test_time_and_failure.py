"""Play generated scripts directly and on every path through the mesh, and compare what both ends see.

The scripts have slow readers and writers, idle periods, errors, crashes and each way of closing. The services have
generated resolvers. If a script fails, fix the difference. If Envoy cannot do better, add it to `permitted.py` and to
the manual.
"""

import asyncio
import socket
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from itertools import count
from pathlib import Path
from random import Random
from typing import NamedTuple

import pytest

from tests.programs.applications.permitted import PERMITTED, Case, outcome_of
from tests.programs.applications.players import HANG_S, Exchange, Players
from tests.programs.applications.resolvers import FAILOVERS, Service, Sites, draw_services
from tests.programs.applications.scripts import Script, draw_failures, draw_scripts
from tests.programs.applications.servers import LOOPBACK
from tests.programs.isolation import isolated_network
from tests.support.processes import processes
from tests.support.traffic import At, needs_envoy

pytestmark = [pytest.mark.slow, pytest.mark.programs, needs_envoy]

#: The pauses exceed the usual defaults of proxies: 1 s for a close, 5 s for a connection, and 15 s for a request.
SHORT_PAUSES_S = (1.5, 6, 16)
LONG_PAUSES_S = (0.5, 1.5, 3, 6, 16, 35, 65)
#: A series is long enough for Envoy's default to eject each of three instances.
FAILURES_IN_A_ROW = 16
FAILURES_AT_ONCE = 4
USERS = [f"user-{number}" for number in range(8)]


class Visit(NamedTuple):
    """The exchanges of one path with one service. Those of all paths have the same scripts in the same order."""

    before: list[Exchange]
    errors_500: list[Exchange]
    after_500: list[Exchange]
    others: list[Exchange]


@pytest.mark.seeds(0)
def test_short_scripts_have_only_permitted_differences(seed):
    check(Random(seed), SHORT_PAUSES_S, 1)


@pytest.mark.long
@pytest.mark.seeds(1, 2, 3)
def test_long_scripts_have_only_permitted_differences(seed):
    check(Random(seed), LONG_PAUSES_S, 2)


def check(random: Random, pauses_s: Sequence[float], sets: int) -> None:
    drawn = [[script for _ in range(sets) for script in draw_scripts(random, pauses_s)] for _ in FAILOVERS]
    # The limits admit exactly the exchanges that run at once, so a proxy that counts one twice refuses another.
    services = draw_services(random, limit=len(drawn[0]) + FAILURES_AT_ONCE)
    scripts = dict(zip(services, drawn, strict=True))
    failures = {one: draw_failures(random) for one in services}

    async def visit_all(sites: Sites) -> dict[tuple[str, Service], Visit]:
        players = Players()
        async with players.serving(listeners):
            await asyncio.gather(*(wait_until_ready(players, at, *key) for key, at in sites.at.items()))
            visits = (visit(players, at, scripts[one], failures[one]) for (_, one), at in sites.at.items())
            return dict(zip(sites.at, await asyncio.gather(*visits)))

    with isolated_network(), processes() as started, ExitStack() as stack:
        for name in ("tcp_rmem", "tcp_wmem"):  # with the usual buffers, only many megabytes would make a proxy wait
            Path("/proc/sys/net/ipv4", name).write_text("4096 65536 131072")  # of this namespace
        names = [name for service in services for name in service.instances]
        listeners = {name: stack.enter_context(socket.create_server((LOOPBACK, 0), backlog=4096)) for name in names}
        ports = {name: listener.getsockname()[1] for name, listener in listeners.items()}
        visits = asyncio.run(visit_all(Sites(started, services, ports)))

    found = [
        f"{path}, {service.name}: {text}"
        for (path, service), through_mesh in visits.items()
        for text in differences(path, service, visits["direct", service], through_mesh)
    ]
    assert not found, "\n".join([*map(str, services), *dict.fromkeys(found)])


async def wait_until_ready(players: Players, at: At, path: str, service: Service) -> None:
    """Wait until the last requests have reached the chosen instances, and nothing else."""
    wanted = set(service.chosen)
    reached = set()
    exchange = None
    try:
        async with asyncio.timeout(HANG_S):
            for number in count():
                exchange = await players.play(Script(), at, f"probe-{number}")
                reached |= {run.instance for run in exchange.runs}
                if exchange.status != 200 or not reached <= wanted:
                    reached.clear()
                elif reached == wanted or not balances(path, service):
                    return
                await asyncio.sleep(0.02 if reached else 0.2)
    except TimeoutError:
        raise AssertionError(f"the path {path} does not lead to all of {wanted}: {service}, {exchange}") from None


def balances(path: str, service: Service) -> bool:
    """Return whether the caller chooses an instance for each request. A mesh gateway chooses one for a connection."""
    return path not in ("direct", "mesh") and not (service.is_down and service.failover == "site")


async def visit(players: Players, at: At, scripts: list[Script], failures: list[Script]) -> Visit:
    """Let users call before and after each series of failures. The slow scripts overlap all but the first series."""

    async def let_users_call() -> list[Exchange]:
        return [await players.play(Script(), at, user) for user in USERS]

    async def fail(script: Script) -> list[Exchange]:
        failed = []
        while len(failed) < FAILURES_IN_A_ROW:
            failed += await asyncio.gather(*(players.play(script, at, USERS[0]) for _ in range(FAILURES_AT_ONCE)))
        return failed

    async def play_paced(number: int, script: Script) -> Exchange:
        await asyncio.sleep(number * 0.08)
        return await players.play(script, at, f"slow-{number}")

    before = await let_users_call()
    errors_500 = await fail(failures[0])
    after_500 = await let_users_call()
    slow = asyncio.gather(*(play_paced(number, script) for number, script in enumerate(scripts)))
    others = []
    for script in failures[1:]:
        others += await fail(script) + await let_users_call()
    return Visit(before, errors_500, after_500, others + await slow)


def differences(path: str, service: Service, direct: Visit, mesh: Visit) -> Iterator[str]:
    for expected, exchange in zip(*([one for part in each for one in part] for each in (direct, mesh)), strict=True):
        case = Case(path, exchange.script, outcome_of(expected), outcome_of(exchange))
        if case.mesh.hangs or (case.mesh != case.direct and not any(rule(case) for rule in PERMITTED.values())):
            yield f"{case.script}\n    direct: {case.direct}\n    mesh:   {case.mesh} {exchange.reason}"
    for instance in instances_of(mesh.before + mesh.errors_500 + mesh.after_500) - set(service.chosen):
        yield f"a request reached {instance}, although only the status 500 had occurred"
    for instance in instances_of(mesh.others) - set(service.chosen):
        if "standby" not in instance:  # a series of crashes or of 502 to 504 ejects an instance
            yield f"a request reached {instance}"
    for first, second in zip(mesh.before, mesh.after_500):
        if service.balancer == "ring_hash" and balances(path, service) and first.runs != second.runs:
            yield "the application's own 500 moved a session"


def instances_of(exchanges: list[Exchange]) -> set[str]:
    return {run.instance for exchange in exchanges for run in exchange.runs}
