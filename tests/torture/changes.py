"""Changes that an operator makes again and again, and the places where each must then apply."""

import json
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial

from tests.support.processes import eventually
from tests.torture import applications
from tests.torture.applications import BATCH, DB, SPARE, WEB
from tests.torture.fleet import OPERATOR_S, REQUEST_ERRORS, Fleet, FleetHost
from tests.torture.reach import Reach
from tests.torture.replicated import Watcher


@dataclass
class Place:
    name: str
    #: Returns whether the latest change applies here. It may raise one of `REQUEST_ERRORS`.
    has_applied: Callable[[], bool]
    #: Returns whether no event has touched the path of the change to this place.
    is_spared: Callable[[], bool]


class Change:
    name: str
    places: list[Place]

    def make(self, number: int) -> str:
        """Make the change with this number, and describe it once it is acknowledged. Raises NotYet."""
        raise NotImplementedError


class Deny(Change):
    """Allows and denies a caller in turn, at both proxies of every client."""

    name = "intention"

    def __init__(self, fleet: Fleet, reach: Reach) -> None:
        self._fleet = fleet
        self._reach = reach
        self._action = ""
        self.places = []
        for source in fleet.clients:
            target = fleet.hosts[applications.next_client(source.name)]
            for application in (WEB, DB):
                has_applied = partial(self._has_applied, source, application, target)
                is_spared = partial(self._is_spared, source.name, target.name)
                self.places.append(Place(f"{application}-{target}", has_applied, is_spared))

    def make(self, number: int) -> str:
        self._action = "deny" if number % 2 else "allow"
        path = f"/v1/connect/intentions/exact?source={BATCH}&destination=*"
        self._fleet.write("PUT", path, {"Action": self._action})
        return f"the {self._action}"

    def _has_applied(self, source: FleetHost, application: str, target: FleetHost) -> bool:
        try:
            applications.call(source, BATCH, application, target)
        except REQUEST_ERRORS:
            return self._action == "deny"
        return self._action == "allow"

    def _is_spared(self, source: str, target: str) -> bool:
        is_current = self._reach.spares_read(target)
        return is_current and (self._action == "deny" or self._reach.spares_call(source, target))


class Revocation(Change):
    """Creates a token, which every host then uses, and deletes it."""

    name = "token"

    def __init__(self, fleet: Fleet, reach: Reach) -> None:
        self._fleet = fleet
        self._token: dict[str, str] = {}
        self._status = 0
        self.places = _at_hosts(fleet.all_hosts, reach, self._has_applied)

    def make(self, number: int) -> str:
        if number % 2:
            self._fleet.write("DELETE", f"/v1/acl/token/{self._token['AccessorID']}", also_done="not found")
            self._status = 403
            return "the revocation"
        created = self._fleet.write("PUT", "/v1/acl/token", {"ServiceIdentities": [{"ServiceName": "reader"}]})
        self._token = json.loads(created.body)
        self._status = 200
        return "the new token"

    def _has_applied(self, host: FleetHost) -> bool:
        path = f"/v1/health/service/{WEB}-c1?stale&token={self._token['SecretID']}"
        return host.ask("GET", path, timeout_s=applications.TIMEOUT_S).status == self._status


class Move(Change):
    """Gives an external service a new address, which DNS must return."""

    name = "address"

    def __init__(self, fleet: Fleet, reach: Reach) -> None:
        self._fleet = fleet
        self._address = ""
        self.places = _at_hosts(fleet.all_hosts, reach, self._has_applied)

    def make(self, number: int) -> str:
        self._address = f"192.0.2.{1 + number % 250}"
        service = {"Service": "moving", "Address": self._address}
        self._fleet.write(
            "PUT", "/v1/catalog/register", {"Node": "external", "Address": "192.0.2.0", "Service": service}
        )
        return "the new address"

    def _has_applied(self, host: FleetHost) -> bool:
        return applications.look_up(host, "moving") == self._address


class WatchedKey(Change):
    """Writes the key that a blocking query at every host watches."""

    name = "watched key"

    def __init__(self, fleet: Fleet, reach: Reach, watchers: Sequence[Watcher]) -> None:
        self._fleet = fleet
        self._index = 0
        by_host = {watcher.host: watcher for watcher in watchers}
        self.places = _at_hosts(fleet.all_hosts, reach, lambda host: by_host[host].index >= self._index)

    def make(self, number: int) -> str:
        answer = self._fleet.write("PUT", "/v1/txn", [{"KV": {"Verb": "set", "Key": "beat", "Flags": number}}])
        self._index = json.loads(answer.body)["Results"][0]["KV"]["ModifyIndex"]
        return "the write"


class Maintenance(Change):
    """Turns maintenance mode on and off at one client's agent. The next client's DNS must follow."""

    def __init__(self, fleet: Fleet, reach: Reach, origin: FleetHost) -> None:
        self.name = f"maintenance mode at {origin}"
        self._origin = origin
        self._service = f"{SPARE}-{origin.name}"
        self._expected = ""
        observer = fleet.hosts[applications.next_client(origin.name)]

        def is_spared() -> bool:
            is_synced = reach.spares_read(origin.name) and reach.stays_in_service(origin.name)
            return is_synced and reach.spares_read(observer.name)

        def has_applied() -> bool:
            return applications.look_up(observer, self._service) == self._expected

        self.places = [Place(observer.name, has_applied, is_spared)]

    def make(self, number: int) -> str:
        is_on = bool(number % 2)
        self._expected = "NXDOMAIN" if is_on else self._origin.address
        path = f"/v1/agent/service/maintenance/{self._service}?enable={str(is_on).lower()}"
        eventually(self.name, lambda: self._origin.put(path) is None, 2 * OPERATOR_S, every_s=0.5)
        return "its start" if is_on else "its end"


def changes(fleet: Fleet, reach: Reach, watchers: Sequence[Watcher]) -> Iterator[Change]:
    yield from (Deny(fleet, reach), Revocation(fleet, reach), Move(fleet, reach), WatchedKey(fleet, reach, watchers))
    yield from (Maintenance(fleet, reach, client) for client in fleet.clients)


def _at_hosts(hosts: Sequence[FleetHost], reach: Reach, has_applied: Callable[[FleetHost], bool]) -> list[Place]:
    return [Place(host.name, partial(has_applied, host), partial(reach.spares_read, host.name)) for host in hosts]
