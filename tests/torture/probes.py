"""Requests that must succeed unless an event has touched their path: lookups, calls and reads, from every host."""

import itertools
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial

from tests.torture import applications
from tests.torture.applications import DB, FRONT, GATEWAY_HOST, GUEST, WEB
from tests.torture.fleet import REQUEST_ERRORS, Fleet, FleetHost
from tests.torture.promises import Promise
from tests.torture.reach import Reach

#: Longer than the agent waits for a server.
READ_TIMEOUT_S = 12.0


@dataclass
class Probe:
    kind: str
    name: str
    #: Raises one of `REQUEST_ERRORS` if it fails.
    attempt: Callable[[], object]
    #: Returns whether no event has touched the path.
    is_spared: Callable[[], bool]
    promise: Promise = Promise.AVAILABLE


def probes(fleet: Fleet, reach: Reach) -> Iterator[Probe]:
    for source, target in itertools.product(fleet.all_hosts, fleet.clients):
        is_spared = partial(reach.spares_lookup, source.name, target.name)
        yield Probe("lookups", f"lookup of {WEB}-{target} at {source}", partial(_find, source, target), is_spared)
    for source, target in itertools.permutations(fleet.clients, 2):
        is_spared = partial(reach.spares_call, source.name, target.name)
        for application in (WEB, DB):
            attempt = partial(applications.call, source, FRONT, application, target)
            yield Probe("calls", f"call of {application}-{target} from {source}", attempt, is_spared)
            if target.name == applications.next_client(source.name):
                name = f"denied call of {application}-{target} from {source}"
                attempt = partial(_be_refused, source, application, target)
                yield Probe("denied calls", name, attempt, lambda: True, Promise.CURRENT)
    for target in fleet.clients:
        attempt = partial(applications.call_gateway, fleet.hosts[GATEWAY_HOST], target)
        is_spared = partial(reach.spares_call, GATEWAY_HOST, target.name)
        yield Probe("calls", f"call of {WEB}-{target} through the gateway", attempt, is_spared)
    for host in fleet.all_hosts:
        attempt = partial(host.get, "/v1/kv/up?dc=dc1", timeout_s=READ_TIMEOUT_S)
        yield Probe("reads", f"default read at {host}", attempt, partial(reach.spares_read, host.name))


def _find(source: FleetHost, target: FleetHost) -> None:
    found = applications.look_up(source, f"{WEB}-{target.name}")
    assert found == target.address, found


def _be_refused(source: FleetHost, application: str, target: FleetHost) -> None:
    try:
        applications.call(source, GUEST, application, target)
    except REQUEST_ERRORS:
        return
    raise AssertionError("it succeeded")
