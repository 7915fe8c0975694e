"""Making and deleting peerings, and what a peer cannot do."""

import base64
import json
import uuid
from dataclasses import replace
from pathlib import Path

import pytest

from rostra.runtime.tls.link_token import parse_link_token
from rostra.server.federation.admission.introductions import CARD_KEY
from rostra.server.federation.admission.peering import PeeringToken, parse_peering_token
from rostra.server.state.access.acl import SetPolicy, SetToken
from rostra.wire.errors import BadRequest, Conflict, Denied, NoLeader
from tests.support.federation.operator import ACLS, SHARED, Operator, operating
from tests.support.sites import connections
from tests.support.waiting import eventually

pytestmark = pytest.mark.slow

DC1 = {"datacenter": "dc1"}


async def generate(at: Operator, site: str, name: str, acl_token: str = "") -> str:
    return await at.call(site, "peering.token", acl_token, name=name, meta={}, addresses=())


async def establish(at: Operator, site: str, name: str, token: str) -> None:
    await at.call(site, "peering.establish", name=name, meta={}, token=token)


async def peer(at: Operator, acceptor: str, dialer: str) -> str:
    """Peer two sites, each of which calls the other by its name in the test. Return the used token."""
    token = await generate(at, acceptor, dialer)
    await establish(at, dialer, acceptor, token)
    await at.sites.connected(acceptor, dialer)
    return token


@pytest.mark.smoke
async def test_peers_with_the_same_datacenter_get_nothing_but_their_own_verbs_and_keys(tmp_path: Path) -> None:
    primary = DC1 | {"primary_datacenter": "dc1"}
    async with operating(tmp_path, a=primary | ACLS, b=primary, c=DC1, dc2={}) as at:
        await at.call("dc2", "link.establish", token=await at.token("a", "dc2"))
        await eventually(lambda: at.server("a").node.tables.primary.rows)
        ours = connections(at.server("a"))
        theirs = connections(at.server("b"))
        for own in (ours, theirs):
            own.card_keys |= {"shared": lambda name: name, "private": lambda name: name}
        ours.peer_card_keys.add("shared")
        theirs.peer_card_keys |= {"shared", "private"}
        await peer(at, "a", "b")
        await peer(at, "c", "a")
        await at.reaches("a", b="active", c="active", dc2="active")
        row = at.sites.row("b", "a")
        assert row.is_peer is True
        assert row.is_datacenter is False
        assert row.datacenter == "dc1"
        assert row.primary == ""
        assert theirs.received_card("a")["shared"] == "b"
        assert ours.received_card("b")["shared"] == "a"
        assert "private" not in theirs.received_card("a").keys() | ours.received_card("b").keys()
        assert not at.server("b").node.tables.primary.rows

        client = theirs.client("a")
        await client.call("ping")
        for request in (("dc", "dc1", "act", "status.leader", {}, None), ("replicate",)):
            with pytest.raises(Denied):
                await client.call(*request)
        router = at.server("b").parts.federation.router
        with pytest.raises(NoLeader, match="No path to datacenter"):
            await router.route("a")

        await at.call("a", "peering.delete", name="b")
        await at.call("a", "peering.delete", name="dc2")
        await at.reaches("b", a="terminated")
        assert at.states("a") == {"c": "active", "dc2": "active"}


async def test_a_cluster_has_one_link_and_a_token_one_use(tmp_path: Path) -> None:
    async with operating(tmp_path, a=SHARED, b=SHARED, c={}) as at:
        replaced = await generate(at, "a", "b")
        token = await generate(at, "a", "b")
        with pytest.raises(BadRequest, match="cannot create a peering within the same cluster"):
            await establish(at, "a", "self", token)
        with pytest.raises(BadRequest, match="a new peering token must be generated: this one was replaced"):
            await establish(at, "b", "a", replaced)
        assert at.states("b") == {}
        await establish(at, "b", "a", token)
        await at.sites.connected("a", "b")
        await establish(at, "b", "a", token)
        with pytest.raises(BadRequest, match="already used"):
            await establish(at, "c", "a", token)
        with pytest.raises(Conflict, match="already peered under another name"):
            await establish(at, "b", "again", await generate(at, "a", "again"))
        with pytest.raises(Conflict, match="there is already an established peering"):
            await generate(at, "b", "a")
        with pytest.raises(Conflict, match="is the name of a peering"):
            await at.token("a", "b")
        assert (await at.join("b", "a"))["outcome"] == "refused"

        created = at.sites.row("a", "b").create_index
        token = await generate(at, "a", "b")
        with pytest.raises(Conflict, match="active peering of that name with another cluster"):
            await establish(at, "c", "a", token)
        await establish(at, "b", "a", token)
        assert at.sites.row("a", "b").create_index == created
        assert at.states("a")["b"] == "active"

        await at.call("b", "peering.delete", name="a")
        await at.reaches("a", again="pending", b="terminated")
        with pytest.raises(BadRequest, match="already used"):
            await establish(at, "b", "a", token)
        await peer(at, "a", "b")

        await at.link("a", "c")
        with pytest.raises(Conflict, match="already federated"):
            await establish(at, "c", "other", await generate(at, "a", "other"))
        for name, owner in (("a", "this datacenter"), ("c", "a linked datacenter")):
            with pytest.raises(Conflict, match=f"that is the name of {owner}"):
                await generate(at, "a", name)


async def test_peering_write_cannot_admit_a_datacenter(tmp_path: Path) -> None:
    async with operating(tmp_path, a=ACLS, b={}, off={"peering_enabled": False}) as at:
        secret = await token_with(at, 'peering = "write"')
        with pytest.raises(Denied, match="peering:write"):
            await generate(at, "a", "b", await token_with(at, 'peering = "read"'))
        token = await generate(at, "a", "b", secret)
        parsed = parse_peering_token(token)
        with pytest.raises(BadRequest, match="this is a peering token"):
            await at.call("b", "link.establish", token=replace(parsed.link, invited="b").encode())
        disguised = PeeringToken(parse_link_token(await at.token("a", "dc2")), parsed.peering_id)
        with pytest.raises(BadRequest, match="this is a link token"):
            await establish(at, "b", "a", disguised.encode())
        assert at.states("a") == {"b": "pending", "dc2": "pending"}
        assert at.states("b") == {}

        for refused in (generate(at, "off", "a"), establish(at, "off", "a", token)):
            with pytest.raises(BadRequest, match="peering must be enabled"):
                await refused
        for name in ("Upper", "a.b", "-a", "x" * 64):
            with pytest.raises(BadRequest, match="is not a valid peer name"):
                await generate(at, "b", name)
        with pytest.raises(BadRequest, match="meta tags failed validation"):
            await at.call("b", "peering.token", name="a", meta={"k": "v" * 513}, addresses=())


async def token_with(at: Operator, rules: str) -> str:
    node = at.server("a").node
    policy, accessor, secret = (str(uuid.uuid4()) for _ in range(3))
    await node.own_write(SetPolicy(policy, {"name": policy, "rules": rules}))
    await node.own_write(SetToken(accessor, {"policies": (policy,)}, secret=secret))
    return secret


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("rostra-link1.abc", "this is a link token"),
        ("é", "copy the whole output"),
        (base64.b64encode(b"[" * 9000).decode(), "copy the whole output"),
        (base64.b64encode(json.dumps({"EstablishmentSecret": "s"}).encode()).decode(), "it comes from Consul"),
    ],
    ids=["link token", "not base64", "deeply nested", "Consul's"],
)
def test_invalid_token_is_explained(text: str, message: str) -> None:
    with pytest.raises(BadRequest, match=message):
        parse_peering_token(text)


async def test_peer_with_the_name_of_a_removed_datacenter_is_not_introduced(tmp_path: Path) -> None:
    async with operating(tmp_path, dc1=SHARED, dc2=SHARED, dc3=SHARED, other={}) as at:
        for site in ("dc2", "dc3"):
            assert (await at.join(site, "dc1", retry=True))["outcome"] == "linked"
        await at.reaches("dc1", dc2="active", dc3="active")
        introduced_to = connections(at.server("dc1")).card_keys[CARD_KEY]
        assert [card["datacenter"] for card in introduced_to("dc3")] == ["dc2"]

        await at.remove("dc1", "dc2")
        await establish(at, "other", "dc1", await generate(at, "dc1", "dc2"))
        await at.reaches("dc1", dc2="active", dc3="active")
        assert introduced_to("dc3") == []
