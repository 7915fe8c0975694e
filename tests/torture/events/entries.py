"""Another team's writes: unusual entries, entries that Envoy rejects, and large deletions. They touch no probe."""

import contextlib
import json
from collections.abc import Iterator
from typing import Any

from tests.support.mesh.jwt import KEY, local_keys, requiring
from tests.torture.applications import GATEWAY_HOST, WEB, http_route, next_client
from tests.torture.events.injection import LEADER, Injection, kind
from tests.torture.fleet import CLIENTS

#: Valid regular expressions for a path that no probe requests.
UNUSUAL = ("/отчёты/.*", "/%E2%82%AC.*", r"/目[\x80-\xff]+", "/(?i)ß{2,3}", r"/\Qa.b\E", "/(?:a|b){200}")
#: `tests/support/rejecting` damages this one on its way to Envoy.
REJECTED = "/poison.*"
DELETED_KEYS = 1920
TRANSACTION_SIZE = 64
#: More than one replicated log entry holds.
DELETED_SOURCES = 120


@kind("unusual entries", CLIENTS, (8, 20), weight=2)
def write_unusual_entries(event: Injection) -> str:
    expression = event.rng.choice(UNUSUAL)
    with _entries(event, expression) as written:
        event.hold()
    return f"{written} with {expression}"


@kind("rejected entries", CLIENTS, (15, 25), weight=5)
def write_rejected_entries(event: Injection) -> str:
    hosts = [event.fleet.hosts[name] for name in {event.host.name, next_client(event.host.name), GATEWAY_HOST}]

    def is_rejected() -> bool:
        return any("poison" in host.said()[log_sizes[host] :] for host in hosts)

    log_sizes = {host: len(host.said()) for host in hosts}
    with _entries(event, REJECTED) as written:
        event.hold()
        event.prove("Envoy rejects an entry", is_rejected, 10)
    return written


@kind("large deletion", (LEADER,), (5, 5), weight=2)
def delete_much(event: Injection) -> None:
    """Write many keys and intentions. When the secondary has the intentions, delete all at once."""
    fleet = event.fleet
    entry_path = "/v1/config/service-intentions/retired"
    sources = [{"Name": f"caller-{n}", "Action": "allow"} for n in range(DELETED_SOURCES)]
    with event.entries_turn():
        for first in range(0, DELETED_KEYS, TRANSACTION_SIZE):
            keys = [f"retired/{n}" for n in range(first, first + TRANSACTION_SIZE)]
            fleet.write("PUT", "/v1/txn", [{"KV": {"Verb": "set", "Key": key}} for key in keys])
        fleet.write("PUT", "/v1/config", {"Kind": "service-intentions", "Name": "retired", "Sources": sources})
        try:
            event.prove("the secondary has the intentions", lambda: fleet.secondary.get(entry_path), 45)
        finally:
            fleet.write("DELETE", entry_path)
            fleet.write("DELETE", "/v1/kv/retired/?recurse")
    event.prove("the secondary deletes them", lambda: fleet.secondary.ask("GET", entry_path).status == 404, 45)


@contextlib.contextmanager
def _entries(event: Injection, expression: str) -> Iterator[str]:
    """Write one or two entries that match paths of the host's web application by this expression, for the block."""
    service = f"{WEB}-{event.host.name}"
    name = f"team-{event.rng.getrandbits(16)}"
    routes = [{"Match": {"HTTP": {"PathRegex": expression}}, "Destination": {"RequestTimeout": "9s"}}]
    rule = {"Matches": [{"Path": {"Match": "regex", "Value": expression}}], "Services": [{"Name": service}]}
    intention_path = f"/v1/connect/intentions/exact?source={name}&destination={service}"
    permissions = [{"Action": "allow", "HTTP": {"PathRegex": expression}}]
    choices = {
        "service-router": [_entry({"Kind": "service-router", "Name": service, "Routes": routes})],
        "intention": [(intention_path, {"Permissions": permissions}, intention_path)],
        "http-route": [
            _entry({"Kind": "jwt-provider", "Name": name, "JSONWebKeySet": local_keys(KEY)}),
            _entry(http_route(name, rule | {"Filters": requiring(name)})),
        ],
    }
    chosen = event.rng.sample(list(choices), event.rng.choice((1, 1, 2)))
    writes = [write for choice in chosen for write in choices[choice]]
    with event.entries_turn():
        for path, body, _ in writes:
            event.fleet.write("PUT", path, json.dumps(body).encode())
    try:
        event.prove("the entries are stored", lambda: all(event.fleet.read(path) for _, _, path in writes))
        yield " and ".join(chosen)
    finally:
        with event.entries_turn():
            for _, _, path in reversed(writes):
                event.fleet.write("DELETE", path, also_done="not found")


def _entry(entry: dict[str, Any]) -> tuple[str, dict[str, Any], str]:
    """Return where a config entry is written, the entry, and where it is read and deleted."""
    return "/v1/config", entry, f"/v1/config/{entry['Kind']}/{entry['Name']}"
