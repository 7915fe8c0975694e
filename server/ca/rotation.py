"""Root rotation of the mesh CA, as pure functions from one state of the CA (`Authority`) to the next.

    begin   the new root is distributed, but signs nothing yet
    use     the new root becomes active once all nodes and linked sites trust it; the previous root stays trusted
    drop    a previous root is removed when its last leaf certificate has expired

No step depends on how long another one took, so a network partition only delays a rotation. If an operator's command is
not possible in the current state, its function raises Conflict with advice on what to do.
"""

from collections.abc import Collection, Iterator
from dataclasses import replace
from itertools import islice
from typing import NamedTuple

from rostra.runtime.clocks.trusted_clock import Reading, is_in_future
from rostra.server.ca.issue import SKEW_S, life_of
from rostra.server.ca.settings import settings_of
from rostra.server.state.engine.lookups import Lookups
from rostra.server.state.engine.rows import MemberRow, RootRow
from rostra.server.state.federation.link import ACCEPTED, ESTABLISHING, FAILING, LinkRow
from rostra.server.state.federation.site_trust import SITE_NODE, SiteReportRow, fingerprint_of
from rostra.server.state.mesh.authority import (
    REQUEST_KEY,
    Authority,
    BundlesRow,
    FormerRow,
    Holder,
    RotationRow,
    edition_of,
)
from rostra.wire.errors import Conflict

#: Each previous root adds one certificate to every handshake.
ROOTS_MAX = 4
#: An intermediate is renewed with this share of its lifetime left, so an alarm means that renewal has failed.
RENEWAL_SHARE = 2 / 3
#: Health status by the share of a certificate's lifetime that is left.
ALARMS = (("critical", 0.1), ("warning", 0.5))
CANNOT_SAY = "is not a built-in proxy, and cannot report its certificates"
_HOLDS_NOTHING = "has not fetched its configuration from its agent: it is not running, or cannot get a leaf certificate"
A_SITE = "this linked site"
_NAMED_MAX = 32


class Straggler(NamedTuple):
    """A proxy, application, agent or linked site that a rotation waits for.

    `holder` is a service ID, or "" for the node's agent. For a site, `node` is SITE_NODE followed by the link's name.
    """

    node: str
    holder: str
    why: str

    def __str__(self) -> str:
        return f"{self.node}: {self.holder or 'its agent'} {self.why}"


class Nodes(NamedTuple):
    """A copy of the members and of the linked sites, with their latest trust reports, which a thread may read."""

    members: tuple[MemberRow, ...]
    bundles: dict[str, BundlesRow]
    sites: tuple[tuple[LinkRow, SiteReportRow | None], ...] = ()


def nodes_of(tables: Lookups) -> Nodes:
    links = (link for _, link in sorted(tables.links.rows.items()) if link.state in ACCEPTED)
    sites = tuple((link, tables.site_reports.get(link.name)) for link in links)
    return Nodes(tuple(tables.members.rows.values()), dict(tables.bundles.rows), sites)


class Life(NamedTuple):
    what: str
    begins_ms: int
    ends_ms: int

    def share_left(self, now_ms: int) -> float:
        return (self.ends_ms - now_ms) / max(1, self.ends_ms - self.begins_ms)

    def is_early(self, now_ms: int) -> bool:
        """Return whether the certificate is not valid yet."""
        return is_in_future(self.begins_ms, now_ms)

    def is_valid(self, now_ms: int) -> bool:
        return now_ms < self.ends_ms and not self.is_early(now_ms)

    def status(self, now_ms: int) -> str:
        return next((status for status, share in ALARMS if self.share_left(now_ms) < share), "passing")


def lives(root: RootRow) -> list[Life]:
    """Return the validity period of the root, followed by that of its signing intermediate if there is one.

    The intermediate's period is the one in which all the intermediates in the chain are valid.
    """
    found = [Life("root", root.not_before_ms, root.not_after_ms)]
    if chain := [life_of(cert_pem) for cert_pem in root.intermediates_pem]:
        found.append(Life("intermediate", max(chain)[0], min(ends_ms for _, ends_ms in chain)))
    return found


def is_valid(root: RootRow, now_ms: int) -> bool:
    """Return whether a root and its intermediates are all within their validity periods."""
    return all(life.is_valid(now_ms) for life in lives(root))


def needs_intermediate(ca: Authority, now_ms: int) -> bool:
    """Return whether the active root's intermediate is due for renewal.

    An intermediate that lasts as long as the root is never due, because a new intermediate could not expire any later.
    """
    last = lives(ca.active)[-1]
    return last.ends_ms < ca.active.not_after_ms and last.share_left(now_ms) < RENEWAL_SHARE


def chain_of(ca: Authority) -> str:
    """Return the PEM certificates that are sent after a leaf certificate.

    The active root's intermediates come first. They are followed by the cross-signed certificates that link the active
    root to previous roots.
    """
    formers = sorted(ca.formers.values(), key=lambda former: -former.since_ms)
    return "".join((*ca.active.intermediates_pem, *(former.cross_pem for former in formers)))


# -- who is behind ----------------------------------------------------------------------------------------------------


def stragglers(ca: Authority, nodes: Nodes) -> Iterator[Straggler]:
    """Yield the certificate holders (proxies, applications and agents) that a rotation has to wait for.

    While a new root is pending, yield the holders that do not trust it yet. Once the new root is active, yield the
    holders that may still present a leaf of a previous root. Outside a rotation, yield the nodes that would delay the
    next one: those that are unreachable.
    """
    edition = edition_of(ca.roots)
    active_id = ca.active.id
    rotation = ca.rotation
    yield from _site_stragglers(ca, nodes)
    for member in nodes.members:
        report = nodes.bundles.get(member.name)
        if member.status == "left" or (rotation.next_id and member.name in rotation.forced):
            continue
        if report is None or report.edition != edition or len(ca.roots) == 1:
            if member.status != "alive":
                yield Straggler(member.name, "", "cannot be reached")
            elif len(ca.roots) > 1:
                yield Straggler(member.name, "", "has not reported yet; if this persists, it cannot reach a server")
            continue
        for holder in (Holder(*fields) for fields in report.holders):
            if not holder.can_say:
                if not rotation.cross_pem:  # cross-signing makes new leaves valid under the root that it has
                    yield Straggler(member.name, holder.name, CANNOT_SAY)
            elif not holder.trusts:
                yield Straggler(member.name, holder.name, _HOLDS_NOTHING)
            elif rotation.next_id and rotation.next_id not in holder.trusts:
                yield Straggler(member.name, holder.name, "does not trust the new root yet")
            elif not rotation.next_id and holder.shows != active_id:
                yield Straggler(member.name, holder.name, "has no leaf certificate from the active root yet")


def _site_stragglers(ca: Authority, nodes: Nodes) -> Iterator[Straggler]:
    """Yield the linked sites whose proxies may not trust the pending root, or that would delay the next rotation.

    A site that has no bundle of this one is not waited for: its first bundle will have the new root. Once the new root
    is active, no site is waited for, because the proxies of other sites present no leaves of this one.
    """
    next_id = ca.rotation.next_id
    for link, report in nodes.sites if next_id or len(ca.roots) == 1 else ():
        name = SITE_NODE + link.name
        if not (report.has_bundle if report is not None else link.state != ESTABLISHING):
            continue
        if next_id and name in ca.rotation.forced:
            continue
        if next_id and report is not None and fingerprint_of(ca.roots[next_id].cert_pem) in report.trusts:
            continue
        if link.state == FAILING:
            yield Straggler(name, A_SITE, "cannot be reached")
        elif next_id:
            why = f" ({report.waits_for})" if report is not None and report.waits_for else ""
            yield Straggler(name, A_SITE, f"does not trust the new root yet{why}")


def _refuse_to_cut_off(behind: Iterator[Straggler], forced: Collection[str], why: str) -> None:
    if named := list(islice((one for one in behind if one.node not in forced), _NAMED_MAX)):
        flags = " ".join(dict.fromkeys(f"-force={one.node}" for one in named))
        raise Conflict("\n".join((f"{why}, so these would be cut off:", *map(str, named), f"To do it anyway: {flags}")))


# -- steps ------------------------------------------------------------------------------------------------------------


def refuse_during_rotation(ca: Authority) -> None:
    if ca.rotation.next_id:
        raise Conflict(
            "a rotation is in progress: see `rostra connect ca status`, or cancel it with `rotate -rollback`"
        )


def configure(ca: Authority, config: dict[str, object], now_ms: int) -> Authority:
    """Replace the configuration, keeping the active root."""
    return replace(ca, config=config, rotation=ca.rotation._replace(leaves_end_ms=_leaves_end_ms(ca, now_ms)))


def with_root(ca: Authority, root: RootRow, secrets: dict[str, str]) -> Authority:
    """Return the CA state with `root` added. If the CA already has that root, its intermediate is replaced.

    `secrets` replace all stored secrets of that root.
    """
    root = root._replace(active=not ca.roots or root.id == ca.active.id)
    others = _without(ca, {root.id})
    return replace(others, roots=others.roots | {root.id: root}, secrets=others.secrets | secrets)


def repair(ca: Authority, root: RootRow, secrets: dict[str, str], now_ms: int) -> Authority:
    """Replace the active root, whose chain is not valid now, with one that has the same name and key."""
    rest = _without(ca, {ca.active.id})
    rotation = ca.rotation
    if any(life.is_early(now_ms) for life in lives(ca.active)):
        rotation = rotation._replace(leaves_end_ms=0)  # it is from the same clock, and would keep this root trusted
    roots = rest.roots | {root.id: root._replace(active=True)}
    return replace(rest, roots=roots, secrets=rest.secrets | secrets, rotation=rotation)


def without_request(ca: Authority) -> Authority:
    return replace(ca, secrets={name: key for name, key in ca.secrets.items() if name != REQUEST_KEY})


def begin(ca: Authority, nodes: Nodes, root: RootRow, secrets: dict[str, str], rotation: RotationRow) -> Authority:
    refuse_during_rotation(ca)
    finish_first = "wait until they are removed, or run: rostra connect ca rotate -finish"
    if root.id in ca.formers:
        raise Conflict(f"that is one of the previous roots: return to it with `rotate -rollback`, {finish_first}")
    if len(ca.roots) >= ROOTS_MAX:
        raise Conflict(f"{len(ca.formers)} previous roots are still trusted: {finish_first}")
    if not rotation.cross_pem:
        away = stragglers(_without(ca, ca.formers), nodes)
        _refuse_to_cut_off(away, rotation.forced, "the active root cannot cross-sign the new one")
    ca = without_request(ca)  # if the other keys were stolen, so was the CSR's
    return replace(with_root(ca, root, secrets), rotation=rotation._replace(leaves_end_ms=ca.rotation.leaves_end_ms))


def hold(ca: Authority, is_paused: bool, forced: Collection[str] = ()) -> Authority:
    """Pause or resume the rotation, and add `forced` to the nodes that the rotation does not wait for."""
    if not ca.rotation.next_id:
        raise Conflict("no new root is pending: see `rostra connect ca status`")
    forced = tuple(sorted({*ca.rotation.forced, *forced}))
    return replace(ca, rotation=ca.rotation._replace(is_paused=is_paused, forced=forced))


def older_roots(ca: Authority) -> list[FormerRow]:
    """Return the previous roots, without those that were rolled back: forced nodes do not know these newer ones."""
    return [one for one in ca.formers.values() if ca.roots[one.id].create_index < ca.active.create_index]


def roll_back(ca: Authority, now_ms: int) -> Authority:
    """Drop the pending root or, if none is pending, reactivate the previous root.

    The previous root becomes active at once, because all nodes still trust it.
    """
    if ca.rotation.next_id:
        rotation = RotationRow(leaves_end_ms=ca.rotation.leaves_end_ms)
        return replace(_without(ca, {ca.rotation.next_id}), rotation=rotation)
    if not (older := older_roots(ca)):
        raise Conflict("there is no previous root to roll back to")
    former = max(older, key=lambda one: one.since_ms)
    if not is_valid(ca.roots[former.id], now_ms):
        raise Conflict("the previous root or its intermediate has expired or is not valid yet: rotate to a new one")
    back = _use(ca, RotationRow(former.id, former.config), now_ms)
    return replace(back, rotation=RotationRow(leaves_end_ms=former.leaves_end_ms))


def finish(ca: Authority, nodes: Nodes, forced: Collection[str]) -> Authority:
    """Remove the previous roots now, before their leaves have expired."""
    refuse_during_rotation(ca)
    _refuse_to_cut_off(
        stragglers(ca, nodes) if ca.formers else iter(()),
        forced,
        "leaf certificates from a previous root may be in use",
    )
    return _without(ca, ca.formers)


def next_step(
    ca: Authority, nodes: Nodes, now_ms: int, has_key: bool = True, clock: Reading | None = None
) -> tuple[str, Authority] | None:
    """Return the automatic step that is due, as (log message, new state), or None.

    `has_key` says whether the active root's key can be unsealed. `clock` says how uncertain `now_ms` is.
    """
    clock = clock or Reading(now_ms, now_ms, now_ms)
    if ended := [former.id for former in ca.formers.values() if former.leaves_end_ms < clock.earliest_ms]:
        return "a previous root is no longer trusted", _without(ca, ended)
    if any(is_in_future(former.since_ms, clock.latest_ms) for former in ca.formers.values()):
        formers = {key: _redated(former, clock.latest_ms) for key, former in ca.formers.items()}
        return "corrected the date until which a previous root is trusted", replace(ca, formers=formers)
    rotation = ca.rotation
    if not rotation.next_id or rotation.is_paused:
        return None
    # A proxy gets no roots without a leaf. If only the new root can sign one, waiting for that proxy would deadlock.
    can_sign = has_key and is_valid(ca.active, now_ms)
    if any(can_sign or one.why != _HOLDS_NOTHING for one in stragglers(ca, nodes)):
        return None
    pending = ca.roots[rotation.next_id]
    if is_valid(pending, now_ms):
        return "the new root is active", _use(ca, rotation, clock.latest_ms)
    if not clock.is_certain:
        return None
    if any(life.is_early(now_ms) for life in lives(pending)):
        return "rotation abandoned: the new root or its intermediate is not valid yet", roll_back(ca, now_ms)
    return "rotation abandoned: the new root's intermediate expired before it was activated", roll_back(ca, now_ms)


def _redated(former: FormerRow, now_ms: int) -> FormerRow:
    """Move a retirement that is dated in the future to the present."""
    ahead_ms = max(0, former.since_ms - now_ms)
    return former._replace(since_ms=former.since_ms - ahead_ms, leaves_end_ms=former.leaves_end_ms - ahead_ms)


def _use(ca: Authority, rotation: RotationRow, now_ms: int) -> Authority:
    # A root is not removed before an older one, whose chain to the active root passes through it.
    end_ms = max([_leaves_end_ms(ca, now_ms), *(one.leaves_end_ms for one in ca.formers.values())])
    former = FormerRow(ca.active.id, ca.config, rotation.cross_pem, now_ms, end_ms)
    return replace(
        ca,
        roots={root.id: root._replace(active=root.id == rotation.next_id) for root in ca.roots.values()},
        config=rotation.config,
        rotation=RotationRow(forced=rotation.forced),
        formers={one.id: one for one in (*ca.formers.values(), former) if one.id != rotation.next_id},
    )


def _leaves_end_ms(ca: Authority, now_ms: int) -> int:
    """Return when the last leaf that the active root has signed so far expires."""
    return max(ca.rotation.leaves_end_ms, now_ms + (settings_of(ca.config).leaf_ttl_s + SKEW_S) * 1000)


def _without(ca: Authority, root_ids: Collection[str]) -> Authority:
    return replace(
        ca,
        roots={key: root for key, root in ca.roots.items() if key not in root_ids},
        formers={key: former for key, former in ca.formers.items() if key not in root_ids},
        secrets={name: key for name, key in ca.secrets.items() if name.partition(":")[2] not in root_ids},
    )
