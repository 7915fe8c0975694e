"""Pure functions that build the response of `GET /v1/connect/ca/status`."""

from collections.abc import Container, Iterator, Sequence
from heapq import nsmallest
from typing import NamedTuple

from rostra.runtime.clocks.timestamps import show_time
from rostra.server.ca.issue import is_made_here
from rostra.server.ca.rotation import CANNOT_SAY, Nodes, lives, older_roots, stragglers
from rostra.server.ca.seal_keys import is_sealed
from rostra.server.ca.settings import provider_config, settings_of
from rostra.server.state.engine.rows import RootRow
from rostra.server.state.federation.site_trust import SiteReportRow
from rostra.server.state.mesh.authority import Authority, Holder, signing_key_name
from rostra.wire.methods.ca import CaHealth

#: Limit on the names in one list.
SHOWN_MAX = 256
_ADVICE = {
    ("root", "consul"): "rostra connect ca rotate",
    ("root", "vault"): "create a new one in Vault, then: rostra connect ca rotate",
    ("root", "external"): "have a new root sign `rostra connect ca csr`, then: rostra connect ca import",
    ("intermediate", "external"): "have `rostra connect ca csr` signed, then: rostra connect ca import",
}


class Alarm(NamedTuple):
    """A problem of the mesh CA. `status` is "critical" or "warning"."""

    status: str
    problem: str
    remedy: str

    def __str__(self) -> str:
        return f"{self.problem}: {self.remedy}"


class CaStatus(CaHealth):
    Provider: str
    MakesRoots: bool
    CanRollBack: bool
    Step: str
    Roots: list[dict[str, str]]
    CrossSigned: bool
    Warnings: list[str]
    Forced: tuple[str, ...]
    Bundles: list[dict[str, object]]
    Stragglers: list[dict[str, str]]
    More: int
    Sites: list[dict[str, str]]


def status_of(ca: Authority, nodes: Nodes, alarms: Sequence[Alarm]) -> CaStatus:
    """Return the mesh CA's full status."""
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
        "CanRollBack": bool(ca.rotation.next_id or older_roots(ca)),
        "Step": step,
        **health_of(alarms),
        "Roots": [_root(ca, root) for root in sorted(ca.roots.values(), key=lambda root: root.create_index)],
        "CrossSigned": bool(ca.rotation.cross_pem),
        "Warnings": warnings_of(ca.config, ca.active),
        "Forced": ca.rotation.forced if step else (),
        "Bundles": _bundles(ca, nodes),
        "Stragglers": [{"Node": one.node, "Holder": one.holder, "Why": one.why} for one in shown],
        "More": max(0, len(behind) - SHOWN_MAX),
        "Sites": [{"Name": one.site, "Refusal": one.refusal, "WaitsForUs": one.lagging} for one in reports],
    }


def health_of(alarms: Sequence[Alarm]) -> CaHealth:
    """Return only the CA's health and alarms. Unlike `status_of`, this does not scan the nodes."""
    return {"Health": alarms[0].status if alarms else "passing", "Alarms": list(map(str, alarms))}


def alarms_of(ca: Authority, opened: Container[str], chain_problem: str, now_ms: int) -> list[Alarm]:
    """Return the CA's alarms, the worst first. `opened` names the CA secrets that this server can decrypt."""
    broken = [Alarm("critical", chain_problem, _new_root_advice(ca))] if chain_problem else []
    return sorted([*broken, *_alarms(ca, opened, now_ms)])


def lost_key(ca: Authority) -> Alarm:
    remedy = f"restore a server with its seal-keys/, or {_new_root_advice(ca)}"
    return Alarm("critical", "no reachable server has the key that unseals the CA", remedy)


def not_yet_valid(ca: Authority, now_ms: int) -> Alarm | None:
    """Return an alarm if the active root or its intermediate is not valid yet."""
    for life in lives(ca.active):
        if life.is_early(now_ms):
            remedy = f"check the servers' clocks. If they are right and this lasts a minute, {_new_root_advice(ca)}"
            return Alarm("critical", f"the {life.what} is not valid until {show_time(life.begins_ms / 1000)}", remedy)
    return None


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


def _alarms(ca: Authority, opened: Container[str], now_ms: int) -> Iterator[Alarm]:
    name = signing_key_name(ca.active)
    if name not in opened:
        yield lost_key(ca)
    if alarm := not_yet_valid(ca, now_ms):
        yield alarm
    if not is_sealed(ca.secrets[name]):
        problem = "the root's key is stored unencrypted, as version 0.1 wrote it"
        yield Alarm("warning", problem, "run `rostra connect ca rotate`")
    for life in lives(ca.active):
        if (status := life.status(now_ms)) != "passing":
            advice = _ADVICE.get(
                (life.what, settings_of(ca.config).provider),
                "if this lasts a minute, the leader's log says why it is not renewed",
            )
            verb = "expires" if now_ms < life.ends_ms else "expired"
            yield Alarm(status, f"the {life.what} {verb} at {show_time(life.ends_ms / 1000)}", advice)
            if now_ms >= life.ends_ms:
                break  # an expired root cannot renew its intermediate, so only the root's remedy works


def _new_root_advice(ca: Authority) -> str:
    """Say how to replace the active chain without its keys."""
    provider = settings_of(ca.config).provider
    if provider == "external":
        return _ADVICE["intermediate", "external"]
    if provider == "vault":
        return "supply Vault's credential again: rostra connect ca set-config"
    if is_made_here(ca.active):
        return "create a new root: rostra connect ca rotate"
    return "supply PrivateKey and RootCert again: rostra connect ca set-config"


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
