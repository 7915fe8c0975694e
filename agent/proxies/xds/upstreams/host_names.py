"""Resolve the host names in the clusters of an Envoy that the agent runs.

Envoy's own resolver uses one address family of a name, forgets the addresses whenever the cluster changes, and cannot
apply `check_targets`. So a cluster is sent only after the first lookup of its names. An Envoy that was started by
hand resolves all names itself, because it may be in a container with other name servers. No Envoy resolves the
address of a listener, so the agent does that for all of them.
"""

import json
from collections.abc import Iterator
from contextlib import suppress
from functools import cache
from pathlib import Path

from rostra.agent.proxies.xds.shapes import CLUSTERS, LISTENERS, Compiled
from rostra.agent.proxies.xds.upstreams import clusters
from rostra.mesh.fields import Json
from rostra.runtime.caches.limited_map import LimitedMap
from rostra.runtime.network import names
from rostra.runtime.network.targets import Targets
from rostra.runtime.storage.files import write_durably
from rostra.wire.conventions.refused_traffic import REFUSES_SOME, Problem
from rostra.wire.values.address import is_address

SAVED_MAX = 4096

#: By name: its sorted addresses, and why its last lookup failed. None while the first lookup runs.
Answers = dict[str, tuple[tuple[str, ...], str] | None]


class HostNames:
    """Resolves names and saves their addresses, so that an agent that restarts during a DNS outage still has them."""

    def __init__(self, file: Path) -> None:
        self._file = file
        self._saved: LimitedMap[str, tuple[str, ...]] = LimitedMap(SAVED_MAX)
        with suppress(OSError, ValueError, TypeError, AttributeError):  # the file is only a cache
            for host, addresses in json.loads(file.read_bytes()).items():
                names.resolver.remember(host, tuple(filter(is_address, addresses)))

    def resolve(self, compiled: Compiled) -> Answers:
        """Replace the names in `compiled` by addresses, and return the answers that were used.

        This may block, so call it in a worker thread, for one proxy at a time.
        """
        named = {key: one for key, one in compiled.resources.items() if key[0] == CLUSTERS and clusters.has_names(one)}
        hosts = sorted({host for cluster in named.values() for host in _hosts(cluster)})
        names.wait_for_new(hosts)
        answers = {host: _answer(host) for host in hosts}
        targets = Targets(compiled.own.targets)
        allowed: dict[str, list[str]] = {}
        for host, (addresses, problem) in ((host, answer) for host, answer in answers.items() if answer):
            allowed[host] = [one for one in addresses if clusters.may_dial(compiled, targets, one)]
            if problem:
                effect = "its previous addresses stay in use" if addresses else "it gets no traffic"
                compiled.notes.append(f"{host} cannot be resolved ({problem}), so {effect}")
        for key, cluster in named.items():
            if all(host in allowed for host in _hosts(cluster)):
                compiled.resources[key] = clusters.with_addresses(cluster, allowed, compiled.alternatives.get(key[1]))
        answers |= resolve_listeners(compiled)
        self._save(answers)
        return answers

    def _save(self, answers: Answers) -> None:
        found = {host: answer[0] for host, answer in answers.items() if answer and not is_address(host)}
        if not found.items() <= self._saved.items():
            self._saved.update(found)
            with suppress(OSError):
                write_durably(self._file, json.dumps(self._saved).encode())


@cache
def saved_in(directory: Path) -> HostNames:
    """Return the host names that all Envoys of an agent share."""
    return HostNames(directory / "host-names.json")


def resolve_listeners(compiled: Compiled) -> Answers:
    """Bind each listener on a host name to one of its addresses, or leave it out. Blocks like `HostNames.resolve`."""
    sockets = {
        key: body["address"]["socket_address"]
        for key, body in compiled.resources.items()
        if key[0] == LISTENERS and _has_named_address(body)
    }
    hosts = sorted({socket["address"] for socket in sockets.values()})
    names.wait_for_new(hosts)
    answers = {host: _answer(host) for host in hosts}
    for key, socket in sockets.items():
        host = socket["address"]
        addresses, problem = answers[host] or ((), "the lookup has not finished")
        if addresses:
            chosen = min(addresses, key=lambda one: ":" in one)
            where = {"socket_address": socket | {"address": chosen}}
            compiled.resources[key] = compiled.resources[key] | {"address": where}
        else:
            del compiled.resources[key]
            port = socket["port_value"]
            text = f"port {port} is closed, because its bind address {host} cannot be resolved ({problem})"
            compiled.problems.append(Problem(text, REFUSES_SOME))
    return answers


def unresolved(compiled: Compiled) -> list[str]:
    """Return the clusters in which `HostNames.resolve` has left a name, because its first lookup is still running."""
    return [name for (kind, name), one in compiled.resources.items() if kind == CLUSTERS and clusters.has_names(one)]


def have_changed(answers: Answers) -> bool:
    """Return whether a name has another answer now. Call this every few seconds: it starts the lookups that are due."""
    return any(_answer(host) != answer for host, answer in answers.items())


def _has_named_address(listener: Json) -> bool:
    match listener:  # an escape hatch may have any shape
        case {"address": {"socket_address": {"address": str(host), "port_value": int()}}}:
            return bool(host) and not names.is_literal(host)
    return False


def _answer(host: str) -> tuple[tuple[str, ...], str] | None:
    addresses = names.followed(host)
    if host == names.LOCALHOST or is_address(host):
        return addresses, ""
    last = names.resolver.last_answer(names.Query(host))
    return None if last is names.UNANSWERED else (tuple(sorted(filter(is_address, last.addresses))), last.problem)


def _hosts(cluster: Json) -> Iterator[str]:
    for group in cluster["load_assignment"]["endpoints"]:
        yield from map(clusters.host_of, group["lb_endpoints"])
