"""Map the hosts that a gateway is configured with, `domain` or `domain:port`, to Envoy's virtual hosts.

Envoy is set to ignore the port when it picks a virtual host, so that a host without a port matches requests for every
port. A host with a port therefore cannot be a virtual host of its own. It becomes routes that test the port, inside the
virtual host of its domain.
"""

from collections.abc import Iterator, Mapping
from typing import NamedTuple

from rostra.agent.proxies.xds import shapes
from rostra.mesh.fields import Json
from rostra.mesh.hosts import Host


class Candidate(NamedTuple):
    """A configured gateway host that may serve requests for a domain.

    If `port` is not "", it serves only requests whose Host header has that port.
    """

    host: Host
    port: str

    def restrict(self, routes: list[Json]) -> list[Json]:
        """Return the routes, restricted to requests that name this candidate's port."""
        test = {"name": ":authority", "string_match": {"suffix": f":{self.port}"}}
        return [shapes.narrowed(route, test) for route in routes] if self.port else routes


def candidates(targets: Mapping[Host, object]) -> dict[str, list[list[Candidate]]]:
    """Return, for each domain, the configured hosts that may serve its requests, as groups in order of precedence.

    `targets` maps each configured host to its routing target. Hosts with equal targets have the same routes. The groups
    are:

    - The hosts that name the domain itself. If one of them has no port, no other group is needed.
    - The wildcard hosts that cover the domain. They get the requests for the remaining ports.
    - A fallback for any port that is still left. It exists only if all hosts of the first group have the same target.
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
            if covers(wildcard, domain):
                yield by_domain[wildcard]
                if not by_domain[wildcard][-1].port:
                    return
        if all(targets[one.host] == targets[own[0].host] for one in own):
            yield [Candidate(own[0].host, "")]

    return {domain: list(groups(domain)) for domain in by_domain}


def covers(wildcard: str, domain: str) -> bool:
    """Return whether a domain with `*` stands for another domain."""
    if wildcard.startswith("*"):
        return domain != wildcard and domain.endswith(wildcard[1:])
    return domain != wildcard and domain.startswith(wildcard[:-1])
