"""Decide which of a gateway's hosts serve the requests for each domain.

Envoy picks a virtual host by domain and ignores the port, so that a host without a port matches every port. A host with
a port therefore becomes routes that test the port, in the virtual host of its domain.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import NamedTuple

from rostra.agent.xds import shapes
from rostra.mesh.fields import Json
from rostra.mesh.hosts import Host


class Candidate(NamedTuple):
    """A host that serves requests for a domain: only those that name `port`, or all if `port` is ""."""

    host: Host
    port: str

    def restrict(self, routes: list[Json]) -> list[Json]:
        """Return the routes, restricted to requests that name this candidate's port."""
        test = {"name": ":authority", "string_match": {"suffix": f":{self.port}"}}
        return [shapes.narrowed(route, test) for route in routes] if self.port else routes


def candidates(targets: Mapping[Host, object]) -> dict[str, list[list[Candidate]]]:
    """Return, for each domain, groups of hosts in the order in which they are tried. Equal targets have equal routes.

    The domain's own hosts come first. If each of them has a port, the wildcards that cover the domain get the other
    requests. If none takes them and the hosts all have the same target, that target serves every port.
    """
    by_domain: dict[str, list[Candidate]] = {}
    for host in sorted(targets, key=lambda host: (not host.port, host)):
        if not host.port or targets[host] != targets.get(Host(host.domain)):
            by_domain.setdefault(host.domain, []).append(Candidate(host, host.port))
    # Envoy's order: *.suffix before prefix.*, each the longest first, and then *.
    wildcards = sorted((one for one in by_domain if "*" in one), key=lambda one: (one[-1] == "*", -len(one)))

    def groups(domain: str) -> Iterator[list[Candidate]]:
        own = by_domain[domain]
        yield own
        if not own[-1].port:
            return
        for wildcard in wildcards:
            if _covers(wildcard, domain):
                yield by_domain[wildcard]
                if not by_domain[wildcard][-1].port:
                    return
        if all(targets[one.host] == targets[own[0].host] for one in own):
            yield [Candidate(own[0].host, "")]

    return {domain: list(groups(domain)) for domain in by_domain}


def _covers(wildcard: str, domain: str) -> bool:
    if wildcard.startswith("*"):
        return domain != wildcard and domain.endswith(wildcard[1:])
    return domain != wildcard and domain.startswith(wildcard[:-1])
