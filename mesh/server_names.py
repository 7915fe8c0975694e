"""Format and parse the TLS server names (SNI) by which mesh gateways route connections.

The names are Consul's, with the trust domain of the destination's site:

    [SUBSET.]SERVICE.default.DATACENTER.internal.TRUST-DOMAIN          in the same or a federated datacenter
    [SUBSET.]SERVICE.default.default.IMPORTER.external.TRUST-DOMAIN    exported to a peer

IMPORTER is the exporter's name for the peer that calls. A server name only selects a route. It proves nothing.

To reach a named port through a gateway, a caller appends a dot and the port's own server name (`port_server_name` in
`connect_proxy/snapshot.py`). The gateway routes by the whole name, and the sidecar reads only the port's part.
"""

from typing import NamedTuple

#: RFC 1035, 2.3.4.
NAME_CHARS_MAX = 253


class ServerName(NamedTuple):
    """A parsed server name, in lower case. Exactly one of `datacenter` and `peer` is set.

    `labels` is `[SUBSET.]SERVICE`. Service names may have dots, so see `readings` for what it can mean.
    """

    labels: str
    datacenter: str
    peer: str
    trust_domain: str

    def readings(self) -> list[tuple[str, str]]:
        """Return each (service, subset) that the name can mean, first the one without a subset."""
        subset, dot, service = self.labels.partition(".")
        return [(self.labels, ""), (service, subset)] if dot else [(self.labels, "")]


def internal_name(service: str, subset: str, datacenter: str, trust_domain: str) -> str:
    """Return the server name of a service in this datacenter or a federated one."""
    return f"{_labels(service, subset)}.default.{datacenter}.internal.{trust_domain}"


def external_name(service: str, subset: str, importer: str, trust_domain: str) -> str:
    """Return the server name of a service that the site with `trust_domain` exports to its peer `importer`."""
    return f"{_labels(service, subset)}.default.default.{importer}.external.{trust_domain}"


def parse_server_name(name: str) -> ServerName | None:
    """Parse a server name, ignoring case. Return None if it has neither form."""
    labels = name.lower().split(".")
    if len(name) > NAME_CHARS_MAX or len(labels) < 6 or not all(labels):
        return None
    *head, site, scope = labels[:-2]
    trust_domain = ".".join(labels[-2:])  # `<cluster ID>.consul`
    if scope == "internal" and head[-1] == "default":
        return ServerName(".".join(head[:-1]), site, "", trust_domain)
    if scope == "external" and len(head) > 2 and head[-2:] == ["default", "default"]:
        return ServerName(".".join(head[:-2]), "", site, trust_domain)
    return None


def _labels(service: str, subset: str) -> str:
    return f"{subset}.{service}" if subset else service
