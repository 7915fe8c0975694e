"""The problems that `rostra doctor` finds in a site's links to other datacenters and to peers. Does no IO.

Each function returns (what was found, fix) pairs, or notes. An empty fix stands for the default fix of the test.
"""

from collections.abc import Iterator

from rostra.agent.config import Config
from rostra.agent.views.replication import LAG_MAX_S, OTHER_PRIMARY, STOPPED, UNREACHABLE
from rostra.cli.doctor.facts import LinkStatus, Replication, SiteStatus
from rostra.runtime.clocks.timestamps import show_time
from rostra.server.state.federation.link import (
    ACCEPTED,
    ACTIVE,
    CONFLICT,
    ESTABLISHING,
    FAILING,
    PENDING,
    TERMINATED,
    WAITING,
)
from rostra.wire.values.shell import shell_words

Found = Iterator[tuple[str, str]]

_CONNECT = "check that the servers of {name} run, and that one site can reach the other's server port (8300/tcp)"
_CHOOSE_PRIMARY = (
    "keep the site that has the data you need as the primary, and run `rostra link follow PRIMARY` at the other; it"
    " first lists what would disappear or come back"
)
#: For each state that is a problem: its description, and the fix.
_STATES = {
    FAILING: ("has been failing", "if the message has a remedy, follow it; otherwise " + _CONNECT),
    ESTABLISHING: ("has been trying to connect", _CONNECT + "; {name} may also have to accept the link"),
    WAITING: (
        "has been waiting to be accepted",
        "check its servers with `rostra link status {name}`, then run `rostra link accept {name}` or"
        " `rostra link remove {name}`",
    ),
    TERMINATED: (
        "has been terminated by the other site",
        "run `rostra link remove {name}`; to link again, run `rostra link create {name}` afterwards",
    ),
    CONFLICT: ("has been in conflict", _CHOOSE_PRIMARY),
}
_PEER_AGAIN = "run `rostra peering delete -name={name}`; to peer again, generate a new token afterwards"


def is_federated(site: SiteStatus, config: Config) -> bool:
    """Return whether the link tests apply."""
    has_other_primary = bool({site.primary, _configured_primary(config)} - {"", site.datacenter})
    return bool(site.links or site.blocked_tokens or site.local_denies or site.replication) or has_other_primary


def link_problems(site: SiteStatus, config: Config) -> Found:
    for link in site.links:
        if link.state in _STATES and not link.is_optional:
            description, fix = _STATES[link.state]
            fix = _PEER_AGAIN if link.is_peer and link.state == TERMINATED else fix
            reason = f": {link.reason}" if link.reason else ""
            since = show_time(link.since_ms / 1000)
            yield f"the link to {link.name} {description} since {since}{reason}", fix.format(name=link.name)
        elif link.state == ACTIVE and link.reason not in ("", link.import_problem):
            yield f"the link to {link.name} is active, but {link.reason}", "follow the message"


def link_notes(site: SiteStatus) -> Iterator[str]:
    for link in site.links:
        if link.state == PENDING and link.is_peer:
            yield f"the peering token for {link.name} is unused: run `rostra peering establish` with it at that peer"
        elif link.state == PENDING:
            yield f"the link token for {link.name} is unused: run `rostra link establish` with it in {link.name}"
        elif link.is_optional:
            yield (
                f"this site and {link.name} have never reached each other, so requests between the two fail; unless"
                f" both are outbound-only, {_CONNECT.format(name=link.name)}"
            )
    for name in site.secondaries or ():
        if name != site.datacenter and _link(site, name) is None:
            yield (
                f"{name} also follows {site.primary}, but has no link to this site, so requests between the two fail;"
                f" to link them, run `rostra link create {shell_words(name)}` here and `rostra link establish` there"
            )


def import_problems(site: SiteStatus, config: Config) -> Found:
    for link in site.links:
        if link.withheld:
            fix = f"export fewer services or instances at {link.name}" if link.is_peer else ""
            yield f"{link.name} is over its quota; incomplete or missing services: {link.withheld}", fix
        elif link.import_problem:
            yield (
                f"the services imported from {link.name} are incomplete or outdated: {link.import_problem}",
                f"follow the message, and run `rostra doctor` on a server of {link.name}",
            )


def gateway_problems(site: SiteStatus, config: Config) -> Found:
    """Report this site's gateways that are down, and the linked sites that have no healthy one left."""
    for name, healthy, total in site.gateways:
        if not name and healthy < total:
            yield f"{total - healthy} of {total} mesh gateways of this site are down", ""
        elif not healthy:
            yield (
                f"{total} of {total} mesh gateways of {name} are down",
                f"run `rostra doctor` on their hosts at {name}",
            )


def primary_problems(site: SiteStatus, config: Config) -> Found:
    configured = _configured_primary(config)
    if wanted := _declined_primary(site):
        link_first = "" if _link(site, wanted) else "link the two sites and "
        yield (
            f"`primary_datacenter` is {wanted}, but this cluster is independent: changes in {wanted} do not apply here",
            "to keep this cluster's ACLs, intentions and configuration entries, remove the setting and restart the"
            f" servers; to replace them with those of {wanted}, {link_first}run"
            f" `rostra link follow {shell_words(wanted)}`, which stops if any would be lost",
        )
        return
    if configured and site.primary and configured != site.primary:
        yield (
            f"`primary_datacenter` is {configured}, but the cluster's primary is {site.primary}",
            f'set `primary_datacenter = "{site.primary}"`, or change the primary with `rostra link '
            + ("promote`" if configured == site.datacenter else f"follow {configured}`"),
        )
    elif configured not in ("", site.datacenter) and not site.primary and site.replication is None:
        yield (
            f"`primary_datacenter` is {configured}, but the cluster follows no primary",
            "to keep this cluster's data, remove the setting; to follow, restart all servers with it, and"
            f" run `rostra link follow {shell_words(configured)}`",
        )
    primary = site.primary or configured
    if primary not in ("", site.datacenter) and _link(site, primary) is None:
        yield (
            f"there is no link to the primary, {primary}",
            f"run `rostra link create {shell_words(site.datacenter)}` in {primary}, and put the token in `link_token`"
            f" of a server here; if {primary} is permanently lost, run `rostra link promote`",
        )


def replication_problems(site: SiteStatus, config: Config) -> Found:
    if wanted := _declined_primary(site):
        yield f"this site is independent, and does not replicate from {wanted}", "see the test `primary`"
    elif site.replication is not None:
        yield from _own_replication_problems(site.replication, site.primary or site.replication.primary)
    for name, replication in site.secondary_replication:
        yield from _secondary_problems(replication, name)


def _own_replication_problems(replication: Replication, primary: str) -> Found:
    reason = f": {replication.problem}" if replication.problem else ""
    if replication.state == STOPPED:
        yield f"replication from {primary} has stopped{reason}", ""
    elif replication.state == UNREACHABLE:
        yield f"the replication of this site is unknown{reason}", "check that this site has a leader"
    elif replication.lag_s > LAG_MAX_S:
        yield (
            f"this site is {replication.lag_s:.0f} s behind {primary}{reason}",
            f"check that {primary} has a leader, and the link with `rostra link status {shell_words(primary)}`",
        )


def _secondary_problems(replication: Replication, name: str) -> Found:
    reported = f"; it reports: {replication.problem}" if replication.problem else ""
    fix = (
        f"run `rostra doctor` on a server of {name}, and follow its advice there; until then, take permissions away"
        f" with `rostra link block` in {name}"
    )
    if replication.state == STOPPED:
        yield f"{name} does not replicate from this site{reported}", fix
    elif replication.state == UNREACHABLE:
        yield f"the secondary {name} is unreachable: {replication.problem}", fix
    elif replication.state == OTHER_PRIMARY:
        yield f"{name} no longer follows this site: {replication.problem}", _CHOOSE_PRIMARY
    elif replication.lag_s > LAG_MAX_S:
        yield f"the secondary {name} is {replication.lag_s:.0f} s behind this site{reported}", fix


def override_problems(site: SiteStatus, config: Config) -> Found:
    counts = {"blocked tokens": site.blocked_tokens, "local denies": site.local_denies}
    if listed := ", ".join(f"{what}: {count}" for what, count in counts.items() if count):
        yield f"local overrides apply only at this site ({listed})", ""


def level_problems(site: SiteStatus, config: Config) -> Found:
    primary = _link(site, site.primary)
    if primary is not None and primary.level > site.level:
        yield f"the primary, {primary.name}, has feature level {primary.level}, but this site has {site.level}", ""


def level_notes(site: SiteStatus) -> Iterator[str]:
    for link in site.links:
        is_problem = link.name == site.primary and link.level > site.level
        if link.state == ACTIVE and link.level not in (0, site.level) and not is_problem:
            older = link.name if link.level < site.level else site.datacenter
            yield (
                f"{link.name} has feature level {link.level}, and this site has {site.level}:"
                f" upgrade the servers of {older} to use newer features across the link"
            )


def _configured_primary(config: Config) -> str:
    """Return `primary_datacenter`, or "" on a client agent, where the setting has no effect."""
    return config.primary_datacenter if config.server else ""


def _declined_primary(site: SiteStatus) -> str:
    """Return the servers' `primary_datacenter` if the cluster stays independent of it, or ""."""
    replication = site.replication
    return replication.primary if replication and not site.primary and replication.is_independent else ""


def _link(site: SiteStatus, name: str) -> LinkStatus | None:
    """Return the accepted link to a federated datacenter. A peer of that name is not one."""
    return next((one for one in site.links if one.name == name and one.state in ACCEPTED and not one.is_peer), None)
