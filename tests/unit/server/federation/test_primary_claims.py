"""Conflicts between primaries, the choice of a successor, and the validation of offered overrides."""

import pytest

from rostra.server.federation.link.live_link import primary_conflict
from rostra.server.federation.primary.overrides import offers_in
from rostra.server.federation.primary.succession import CARD_KEY, is_proven, proofs, successor
from rostra.server.state.access.acl import HashKeyRow
from rostra.server.state.engine.rows import ClusterRow
from rostra.server.state.federation.link import REQUESTS, LinkRow
from rostra.server.state.federation.primary import PrimaryRow
from rostra.server.state.tables import Tables

INDEPENDENT = PrimaryRow("")


def conflict(here: str, own: PrimaryRow, there: str, theirs: PrimaryRow) -> str:
    tables = Tables()
    tables.cluster.put("", ClusterRow(f"id-{here}", here))
    if own.datacenter:
        tables.primary.put("", own)
    claim = {"primary": theirs.datacenter, "federation_id": theirs.federation_id, "epoch": theirs.epoch}
    return primary_conflict(tables, LinkRow(there, cluster_id=f"id-{there}", **claim))


def card(primary: str, epoch: int, federation_id: str = "f") -> dict[str, object]:
    """Return the part of a site card in which a site names its primary."""
    return {"primary": primary, "federation_id": federation_id, "epoch": epoch}


@pytest.mark.parametrize(
    ("dc1", "dc2", "advice"),
    [
        (INDEPENDENT, INDEPENDENT, ""),
        (("dc1", "f", 1), INDEPENDENT, ""),
        (("dc1", "f", 1), ("dc1", "f", 1), ""),
        (("dc1", "f", 3), ("dc3", "f", 2), ""),
        (("dc1", "f", 1), ("dc3", "other", 5), ""),
        (("dc2", "f", 2), ("dc1", "f", 1), ""),  # during a handover
        (("dc1", "f", 1), ("dc2", "f", 2), "`rostra link follow dc2` in dc1"),
        (("dc1", "f", 1), ("dc3", "f", 2), "`rostra link follow dc3` in dc1"),
        (INDEPENDENT, ("dc2", "id-dc1", 2), "`rostra link follow dc2` in dc1"),
        (("dc1", "f", 2), ("dc2", "f", 2), "both act as the primary"),
        (("dc1", "f", 1), ("dc2", "other", 1), "both act as the primary"),
    ],
)
def test_both_ends_of_a_link_report_the_same_conflict(dc1, dc2, advice):
    dc1 = PrimaryRow(*dc1)
    dc2 = PrimaryRow(*dc2)
    reason = conflict("dc1", dc1, "dc2", dc2)
    assert reason == conflict("dc2", dc2, "dc1", dc1)
    assert advice in reason if advice else not reason


@pytest.mark.parametrize(
    ("cards", "expected"),
    [
        ({"dc1": card("dc1", 2), "dc2": card("dc1", 2)}, None),
        ({"dc2": card("dc2", 3), "dc4": card("dc4", 4)}, ("dc4", "f", 4)),
        ({"dc2": card("dc2", 2)}, None),
        ({"dc2": card("dc2", 9, "other")}, None),
        ({"dc2": card("dc4", 3)}, None),  # dc4 has not made the claim itself
        ({"dc2": card("dc3", 3)}, None),  # only the primary can hand over
        ({"untrusted": card("untrusted", 3)}, None),
        ({"dc1": card("dc2", 1), "dc2": card("dc2", 1)}, ("dc2", "f", 1)),  # the primary has gone back to dc2
        ({"dc1": card("dc3", 3)}, ("dc3", "f", 3)),
    ],
)
def test_secondary_switches_only_to_a_trusted_successor_of_its_federation(cards, expected):
    assert successor("dc3", PrimaryRow("dc1", "f", 2), cards, lambda name: name != "untrusted") == expected


def test_proof_holds_only_for_the_key_claim_and_site_that_it_was_made_for():
    tables = Tables()
    link = LinkRow("dc2", cluster_id="id-2", ca_pems=("CA",))
    claimed = card("dc2", 2) | {CARD_KEY: proofs(["own", "shared"], PrimaryRow("dc2", "f", 2), "id-2", "CA")}
    assert [is_proven(tables, link, claimed, has_acls=has_acls) for has_acls in (True, False)] == [False, True]
    tables.hash_keys.put("other", HashKeyRow("other"))
    assert not is_proven(tables, link, claimed, has_acls=True)
    tables.hash_keys.put("shared", HashKeyRow("shared"))
    assert is_proven(tables, link, claimed, has_acls=True)

    for changed in ({"cluster_id": "id-9"}, {"ca_pems": ("CA 9",)}, {"grants": (REQUESTS,)}):
        assert not is_proven(tables, link._replace(**changed), claimed, has_acls=True)
    for changed in ({"epoch": 3}, {CARD_KEY: None}, {CARD_KEY: [1, "a"]}):
        assert not is_proven(tables, link, claimed | changed, has_acls=True)


@pytest.mark.parametrize(
    "offers",
    [None, "text", [["token"]], [["token", "a\nb"]], [["intention", "a\n", "b"]], [[1, 2]], [["token", "a"]] * 513],
)
def test_malformed_offers_are_rejected(offers):
    with pytest.raises(ValueError, match=r"override|local deny"):
        offers_in(offers)


def test_block_of_a_token_whose_accessor_is_not_a_uuid_is_offered() -> None:
    assert offers_in([["token", "ci_token.1"]]) == (("token", "ci_token.1"),)
