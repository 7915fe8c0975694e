"""Pure functions that build the response of `GET /v1/connect/ca/status`."""

from __future__ import annotations

from collections.abc import Container, Iterator
from heapq import nsmallest

from rostra.runtime.wall_clock import show_time
from rostra.server.ca.issue import is_made_here
from rostra.server.ca.leaves import KEY_IS_LOST
from rostra.server.ca.rotation import CANNOT_SAY, Nodes, lives, stragglers
from rostra.server.ca.seal_keys import is_sealed
from rostra.server.ca.settings import provider_config, settings_of
from rostra.server.state.authority import Authority, Holder, signing_key_name
from rostra.server.state.rows import RootRow
from rostra.server.state.site_trust import SiteReportRow
from rostra.wire.methods.ca import CaHealth

#: Limit on the names in one list.
SHOWN_MAX = 256
_ADVICE = {
    ("root", "consul"): "rostra connect ca rotate",
    ("root", "vault"): "create a new one in Vault, then: rostra connect ca rotate",
    ("root", "external"): "have a new root sign `rostra connect ca csr`, then: rostra connect ca import",
    ("intermediate", "external"): "have `rostra connect ca csr` signed, then: rostra connect ca import",
}


class CaStatus(CaHealth):
    Provider: str
    MakesRoots: bool
    Step: str
    Roots: list[dict[str, str]]
    CrossSigned: bool
    Warnings: list[str]
    Forced: tuple[str, ...]
    Bundles: list[dict[str, object]]
    Stragglers: list[dict[str, str]]
    More: int
    Sites: list[dict[str, str]]


def status_of(ca: Authority, nodes: Nodes, opened: Container[str], now_ms: int) -> CaStatus:
    """Return the mesh CA's full status. `opened` has the names of the CA secrets that this server can decrypt."""
    behind = list(stragglers(ca, nodes))
    shown = nsmallest(SHOWN_MAX, behind, key=lambda one: (one.why == CANNOT_SAY, one))  # a sort would hold the GIL
    if ca.rotation.next_id:
        step = "paused" if ca.rotation.is_paused else "distributing"
    elif ca.formers:
        is_awaited = any(one.why != CANNOT_SAY and one.node not in ca.rotation.forced for one in behind)
        step = "renewing" if is_awaited else "retiring"
    else:
        step = ""
    reports = (report or SiteReportRow(link.name) for link, report in nodes.sites)
    return {
        "Provider": settings_of(ca.config).provider,
        "MakesRoots": is_made_here(ca.active),
        "Step": step,
        **health_of(ca, opened, now_ms),
        "Roots": [_root(ca, root) for root in sorted(ca.roots.values(), key=lambda root: root.create_index)],
        "CrossSigned": bool(ca.rotation.cross_pem),
        "Warnings": warnings_of(ca.config, ca.active),
        "Forced": ca.rotation.forced if step else (),
        "Bundles": _bundles(ca, nodes),
        "Stragglers": [{"Node": one.node, "Holder": one.holder, "Why": one.why} for one in shown],
        "More": max(0, len(behind) - SHOWN_MAX),
        "Sites": [{"Name": one.site, "Refusal": one.refusal, "WaitsForUs": one.lagging} for one in reports],
    }


def health_of(ca: Authority, opened: Container[str], now_ms: int) -> CaHealth:
    """Return only the CA's health and alarms. Unlike `status_of`, this does not scan the nodes."""
    alarms = sorted(_alarms(ca, opened, now_ms))
    return {"Health": alarms[0][0] if alarms else "passing", "Alarms": [text for _, text in alarms]}


def warnings_of(config: dict[str, object], root: RootRow) -> list[str]:
    """Return warnings about a Vault configuration that works but is probably unintended. They do not affect health."""
    settings = settings_of(config)
    given = provider_config(config)
    if settings.provider != "vault":
        return []
    found = []
    life = lives(root)[-1]
    if (hours := (life.ends_ms - life.begins_ms) // 3_600_000) < settings.intermediate_ttl_s / 3600 / 2:
        found.append(
            f"the intermediate is valid for only {hours}h, but IntermediateCertTTL is"
            f" {settings.intermediate_ttl_s // 3600}h; the root expires at {show_time(root.not_after_ms / 1000)}."
            " Vault limits certificates to the lifetime of their issuer and to the mount's maximum (768h by default)."
            f" Run `vault secrets tune -max-lease-ttl={settings.root_ttl_s // 3600}h {given['RootPKIPath']}`,"
            " generate a new root there if this one expires too soon, and run `rostra connect ca rotate`"
        )
    if given.get("TLSSkipVerify"):
        found.append(
            "TLSSkipVerify is set: anyone who can intercept the connection to Vault gets the credential and can give"
            " the mesh a root of their own. Use CAFile and TLSServerName instead"
        )
    return found


def _alarms(ca: Authority, opened: Container[str], now_ms: int) -> Iterator[tuple[str, str]]:
    name = signing_key_name(ca.active)
    if name not in opened:
        yield "critical", KEY_IS_LOST
    if not is_sealed(ca.secrets[name]):
        yield "warning", "the root's key is stored unencrypted, as version 0.1 wrote it: run `rostra connect ca rotate`"
    for life in lives(ca.active):
        if (status := life.status(now_ms)) != "passing":
            advice = _ADVICE.get(
                (life.what, settings_of(ca.config).provider), "the leader's log says why it is not renewed"
            )
            yield status, f"the {life.what} expires at {show_time(life.ends_ms / 1000)}: {advice}"


def _root(ca: Authority, root: RootRow) -> dict[str, str]:
    former = ca.formers.get(root.id)
    if root.active:
        role = "active"
    elif former:
        role = "former"
    else:
        role = "next"
    return {
        "ID": root.id,
        "Role": role,
        "Key": f"{root.key_type} {root.key_bits}",
        "TrustedUntil": show_time((former.leaves_end_ms if former else root.not_after_ms) / 1000),
        "IntermediateEnds": show_time(lives(root)[-1].ends_ms / 1000) if root.intermediates_pem else "",
    }


def _bundles(ca: Authority, nodes: Nodes) -> list[dict[str, object]]:
    """Group the nodes by the roots that they trust.

    A node trusts a root only if all its proxies and other certificate holders do. While there is only one root, nodes
    send no reports and are assumed to trust it.
    """
    holding: dict[tuple[str, ...], list[str]] = {}
    for member in nodes.members:
        report = nodes.bundles.get(member.name)
        trusted = set(ca.roots)
        if len(trusted) > 1:
            holders = [Holder(*fields) for fields in report.holders] if report else [Holder("")]
            trusted.intersection_update(*(holder.trusts for holder in holders if holder.can_say))
        if member.status != "left":
            holding.setdefault(tuple(sorted(trusted)), []).append(member.name)
    return [
        {"Roots": roots, "Count": len(names), "Nodes": nsmallest(SHOWN_MAX, names)}
        for roots, names in sorted(holding.items())
    ]
