"""The exchange of trust bundles, and a root rotation that waits for a linked site, with real servers in one process."""

from pathlib import Path
from typing import Any

import pytest

from rostra.server.ca import mesh_ca
from rostra.server.federation.trust import exchange
from rostra.server.federation.trust.trust_card import KEY, own_trust_card
from rostra.server.state.federation.link import DeleteLink
from rostra.server.state.federation.site_trust import SiteTrustRow, SiteTrusts, fingerprint_of
from rostra.server.wiring.server import Server
from rostra.wire.methods.ca import CA_REPORT_SITE_ROOTS, CA_ROTATE, CA_STATUS
from tests.support.imports import ask
from tests.support.sites import Sites, connections
from tests.support.waiting import eventually

pytestmark = pytest.mark.slow

SHARED_DOMAIN = {"trust_domain": "11111111-2222-3333-4444-555555555555.consul"}


def roots(server: Server) -> list[str]:
    return sorted(root.cert_pem for root in server.node.tables.roots.rows.values())


async def test_rotation_waits_for_a_linked_site(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(mesh_ca, "LOOK_S", 0.05)
    async with Sites(tmp_path, {"dc1": 1, "dc2": 1}) as sites:
        here = await sites["dc1"].leading()
        there = await sites["dc2"].leading()
        operator = sites["dc1"].session(here)
        agent = sites["dc2"].session(there)
        await sites.link("dc1", "dc2")
        await eventually(lambda: ask(there, SiteTrusts()))
        domain = here.node.tables.ca.rows[""].trust_domain
        [first] = roots(here)
        [[intermediate]] = (root.intermediates_pem for root in here.node.tables.roots.rows.values())
        bundle = SiteTrustRow("dc1", False, domain, "dc1", (first,), "dc2", (intermediate,))
        assert ask(there, SiteTrusts()) == {"dc1": bundle}

        async def rotate(step: str, *forced: str) -> None:
            await operator.call(CA_ROTATE, {"step": step, "force": (*here.node.tables.members.rows, *forced)})

        async def waits_for(text: str) -> bool:
            status: Any = await operator.call(CA_STATUS, {})
            return any(one["Node"] == "site:dc2" and text in one["Why"] for one in status["Stragglers"])

        await eventually(lambda: (report := here.node.tables.site_reports.get("dc2")) and report.has_bundle)
        await rotate("begin")
        await eventually(lambda: list(ask(there, SiteTrusts())["dc1"].roots) == roots(here))
        await agent.call(CA_REPORT_SITE_ROOTS, {"trusts": [fingerprint_of(first)], "behind": "web-proxy"})
        await eventually(lambda: waits_for("web-proxy has not confirmed the root"))
        assert here.node.tables.rotation.rows[""].next_id

        await eventually(lambda: not there.parts.federation.trust._have_reported)
        await agent.call(CA_REPORT_SITE_ROOTS, {"trusts": list(map(fingerprint_of, roots(here))), "behind": ""})
        await eventually(lambda: not here.node.tables.rotation.rows[""].next_id)
        assert first in ask(there, SiteTrusts())["dc1"].roots

        sites.cut("dc1", "dc2")
        await rotate("begin")
        assert await waits_for("does not trust the new root yet")
        await rotate("resume", "site:dc2")
        await eventually(lambda: not here.node.tables.rotation.rows[""].next_id)
        await there.node.own_write(DeleteLink("dc1"))
        assert not ask(there, SiteTrusts())


@pytest.mark.smoke
async def test_bundle_with_our_trust_domain_is_refused_with_a_reason(tmp_path: Path) -> None:
    async with Sites(tmp_path, {"dc1": 1, "dc2": 1}, {"dc1": SHARED_DOMAIN, "dc2": SHARED_DOMAIN}) as sites:
        await sites.link("dc1", "dc2")
        await eventually(lambda: "same trust domain as this datacenter" in sites.row("dc1", "dc2").reason)
        assert not ask(await sites["dc1"].leading(), SiteTrusts())


async def test_site_gets_its_trust_domain_once_the_link_that_had_it_is_removed(tmp_path: Path) -> None:
    async with Sites(tmp_path, {"dc1": 1, "dc2": 1, "dc3": 1}, {"dc2": SHARED_DOMAIN, "dc3": SHARED_DOMAIN}) as sites:
        here = await sites["dc1"].leading()
        await sites.link("dc1", "dc2")
        await eventually(lambda: ask(here, SiteTrusts()))
        await sites.link("dc1", "dc3")
        await eventually(lambda: "`rostra link remove dc2`" in sites.row("dc1", "dc3").reason)
        assert list(ask(here, SiteTrusts())) == ["dc2"]

        await here.node.own_write(DeleteLink("dc2"))

        await eventually(lambda: list(ask(here, SiteTrusts())) == ["dc3"])


async def test_stored_bundle_stays_if_a_later_one_is_refused(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(exchange, "OLDER_CARD_S", 0.0)
    async with Sites(tmp_path, {"dc1": 1, "dc2": 1}) as sites:
        here = await sites["dc1"].leading()
        there = await sites["dc2"].leading()
        await sites.link("dc1", "dc2")
        await eventually(lambda: ask(here, SiteTrusts()))
        stored = ask(here, SiteTrusts())
        honest = own_trust_card(there.node.tables, "dc1")
        assert honest is not None

        async def announce(card: object, reason: str) -> None:
            connections(there).card_keys[KEY] = lambda site: card
            await eventually(lambda: reason in (now := sites.row("dc1", "dc2").reason) and bool(now) == bool(reason))
            assert ask(here, SiteTrusts()) == stored

        await announce(honest | {"trust_domain": "new.consul"}, "`rostra link remove dc2`")
        await announce(honest | {"roots": []}, "malformed; its previous trust bundle stays in use")
        await announce(None, "announces no trust bundle")
        await announce(honest, "")
