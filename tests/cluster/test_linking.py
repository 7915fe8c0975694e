"""Making and removing links: link tokens, the shared secret, and introductions."""

import asyncio
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from rostra.runtime.tls.identity import NodeIdentity
from rostra.runtime.tls.join_token import parse_join_token
from rostra.runtime.tls.link_ca import create_link_ca
from rostra.runtime.tls.link_token import parse_link_token, token_context
from rostra.server.federation.admission import link_request
from rostra.server.federation.admission.link_request import Greeter, LinkRequest, reach
from rostra.server.node.server_pool import dial
from rostra.server.state.access.acl import SetPolicy, SetToken
from rostra.server.state.federation.primary import SetPrimary
from rostra.wire.errors import BadRequest, Conflict, Denied, NoLeader, NotFound
from rostra.wire.rpc import hello
from tests.support.acl_cluster import MANAGEMENT_TOKEN
from tests.support.federation.operator import ACLS, SHARED, operating
from tests.support.sites import connections
from tests.support.waiting import eventually

pytestmark = pytest.mark.slow


@pytest.mark.smoke
async def test_token_links_once_and_only_the_named_datacenter(tmp_path: Path) -> None:
    async with operating(tmp_path, dc1=ACLS, dc2={}, dc3={}, twin={"datacenter": "dc2"}) as at:
        token = await at.token("dc1", "dc2")
        assert at.states("dc1") == {"dc2": "pending"}
        with pytest.raises(BadRequest, match="this cluster created the link token"):
            await at.call("dc1", "link.establish", token=token)
        with pytest.raises(BadRequest, match="is for datacenter dc2, not for dc3"):
            await at.call("dc3", "link.establish", token=token)
        with pytest.raises(BadRequest, match="dc1 refused the link: the link token is for datacenter dc2, not for dc3"):
            await at.call("dc3", "link.establish", token=replace(parse_link_token(token), invited="dc3").encode())

        at.sites.block("dc1", "dc2")
        assert (await at.call("dc2", "link.establish", token=token))["datacenter"] == "dc1"
        await at.sites.connected("dc1", "dc2")
        assert (await at.call("dc2", "link.establish", token=token))["outcome"] == "linked"
        with pytest.raises(BadRequest, match="already used by another cluster"):
            await at.call("twin", "link.establish", token=token)
        with pytest.raises(Conflict, match="a link to dc2 exists"):
            await at.token("dc1", "dc2")
        await at.link("dc2", "dc3")
        with pytest.raises(Conflict, match="another cluster is already linked as dc2"):
            await at.call("dc3", "link.establish", token=await at.token("twin", "dc3"))
        assert at.states("twin") == {"dc3": "pending"}
        assert at.states("dc1") == {"dc2": "active"}, "independent sites are not introduced"


async def test_retry_after_a_lost_response_succeeds_but_cannot_change_the_link(tmp_path: Path) -> None:
    async with operating(tmp_path, dc1={}, dc2={}, dc3={}) as at:
        token = parse_link_token(await at.token("dc1", "dc2"))
        server = at.server("dc2")
        await server.parts.federation.linking.present(token, LinkRequest(await connections(server).card()))
        assert at.states("dc1") == {"dc2": "establishing"}
        assert at.states("dc2") == {}

        pinned = at.sites.row("dc1", "dc2").ca_pems
        own = await connections(server).card()
        other = {**own, "ca_pems": (await connections(at.server("dc3")).card())["ca_pems"]}
        context = token_context(token, server.host.identity)
        greeter = server.parts.federation.linking._greeter
        async with reach(*token.addresses[0], context, greeter, token.keys) as asked:
            await asked.request(LinkRequest(other))
        assert at.sites.row("dc1", "dc2").ca_pems == pinned

        await at.call("dc2", "link.establish", token=token.encode())
        await at.sites.connected("dc1", "dc2")


async def test_unusable_tokens_and_requests_get_clear_errors(tmp_path: Path, monkeypatch: Any) -> None:
    async with operating(tmp_path, dc1={}, dc2={}) as at:
        monkeypatch.setattr("rostra.server.federation.admission.linking.AGAIN_AFTER_S", (0.1,))
        replaced = await at.token("dc1", "dc2")
        token = parse_link_token(await at.token("dc1", "dc2"))
        with pytest.raises((Conflict, BadRequest), match="was replaced"):
            await at.call("dc2", "link.establish", token=replaced)
        with pytest.raises(BadRequest, match="the link token expired at"):
            await at.call("dc2", "link.establish", token=replace(token, expires_ms=1).encode())
        with pytest.raises(NoLeader, match="is not one of the servers that the link token names"):
            await at.call("dc2", "link.establish", token=replace(token, keys=("00" * 16,)).encode())
        with monkeypatch.context() as patch:
            patch.setattr(at.server("dc1").node, "wall_ms", lambda: token.expires_ms + 5000)
            with pytest.raises(BadRequest, match="dc1 refused the link: the link token expired 5 s ago"):
                await at.call("dc2", "link.establish", token=token.encode())
        with monkeypatch.context() as patch:
            newer = hello("ok", handshake=link_request.VERSION + 1, datacenter="dc1", cluster="c")
            patch.setattr(at.server("dc1").parts.federation.linking._greeter, "hello", lambda *_, **__: newer)
            with pytest.raises(Conflict, match="dc1 uses a newer protocol"):
                await at.call("dc2", "link.establish", token=token.encode())
        for name, ttl_ms, error in (("dc1", 1000, "name of this"), ("D C", 1000, "invalid"), ("a", 1 << 40, "30 days")):
            with pytest.raises((BadRequest, Conflict), match=error):
                await at.token("dc1", name, ttl_ms)

        server = at.server("dc2")
        context = token_context(token, server.host.identity)
        greeter = server.parts.federation.linking._greeter
        card = await connections(server).card()
        for bad in (None, [1], {**card, "servers": [[1]]}, {**card, "ca_pems": ["x"]}, {**card, "level": 99}):
            with pytest.raises((BadRequest, Conflict), match=r"dc1 refused the link: .*(card|feature level 99)"):
                async with reach(*token.addresses[0], context, greeter, token.keys) as asked:
                    await asked.request(LinkRequest(bad))
        assert at.states("dc1") == {"dc2": "pending"}
        assert at.states("dc2") == {}


async def test_link_tokens_and_join_tokens_do_not_replace_each_other(tmp_path: Path) -> None:
    async with operating(tmp_path, dc1={}, dc2={}) as at:
        text = await at.token("dc1", "dc2")
        server = at.server("dc1")
        join_text = (await at.call("dc1", "join-token.create", ttl_ms=60_000))["token"]
        await eventually(
            lambda: server.host.identity.join_token_cas_pem.count("BEGIN") == 2 and not server._trusted_cas._pending_cas
        )
        with pytest.raises(BadRequest, match="this is a link token"):
            parse_join_token(text)
        with pytest.raises(BadRequest, match="this is a join token"):
            parse_link_token(join_text)

        context = token_context(parse_link_token(text), at.server("dc2").host.identity)
        for protocol in ("rpc", "join", "knock", "peer", "raft", "bootstrap"):
            with pytest.raises(Denied, match="a link token can only be used to establish a link"):
                await dial("127.0.0.1", server.rpc_port, context, hello(protocol, name="s1"), key_hash=None)

        joining = await asyncio.to_thread(NodeIdentity.joining, tmp_path / "new", "new", parse_join_token(join_text))
        greeter = Greeter(lambda: {"name": "new"}, joining.key_hash, ())
        with pytest.raises(Conflict, match="a join token can only be used to join"):
            async with reach("127.0.0.1", server.rpc_port, joining.client_context(), greeter):
                pass


async def test_changing_links_needs_operator_write_and_acl_write(tmp_path: Path) -> None:
    async with operating(tmp_path, dc1=ACLS) as at:
        node = at.server("dc1").node
        calls = ("token", "establish", "join", "accept", "remove")
        for resource in ("operator", "acl"):
            await node.own_write(SetPolicy(resource, {"name": resource, "rules": f'{resource} = "write"'}))
            await node.own_write(SetToken(resource, {"policies": (resource,)}, secret=f"secret-{resource}"))
            for method in calls:
                with pytest.raises(Denied, match="Permission denied"):
                    await at.call("dc1", f"link.{method}", f"secret-{resource}", name="dc2")
        client = at.sites["dc1"].session(at.server("dc1"), "client")
        for method in ("link.join-configured", "link.establish-configured"):
            with pytest.raises(Denied, match="only the agent of this server"):
                await client.call(method, {})


async def test_shared_secret_links_sites_without_acls_and_introduces_them(tmp_path: Path) -> None:
    async with operating(tmp_path, dc1=SHARED, dc2=SHARED, dc3=SHARED, dc4=SHARED | ACLS, dc5={}) as at:
        assert (await at.join("dc1", "dc1"))["outcome"] == "own"
        assert "needs the same `encrypt`" in (await at.join("dc5", "dc1"))["reason"]
        for site in ("dc2", "dc3", "dc4"):
            assert (await at.join(site, "dc1", retry=True))["outcome"] == "linked"
        await at.reaches("dc3", dc1="active", dc2="active", dc4="establishing")
        await at.reaches("dc4", dc1="active", dc2="waiting", dc3="waiting")

        await at.remove("dc2", "dc3")
        await at.reaches("dc3", dc1="active", dc2="terminated", dc4="establishing")
        await at.call("dc4", "link.accept", name="dc2")
        await at.reaches("dc2", dc1="active", dc4="active")


async def test_certificate_without_the_shared_secret_is_refused(tmp_path: Path) -> None:
    async with operating(tmp_path, dc1=SHARED, dc2=SHARED) as at:
        identity = at.server("dc2").host.identity
        card = await connections(at.server("dc2")).card()
        greeter = Greeter(lambda: {"name": "s1"}, identity.key_hash, ())
        with pytest.raises(Denied, match="do not have the same `encrypt`"):
            async with reach("127.0.0.1", at.server("dc1").rpc_port, identity.client_context(), greeter) as asked:
                await asked.request(LinkRequest(card))
        assert at.states("dc1") == {}


async def test_site_with_acls_waits_for_an_operator_a_token_or_its_own_request(tmp_path: Path) -> None:
    secondary = SHARED | ACLS | {"acl_management": "", "primary_datacenter": "dc1"}
    primary = SHARED | ACLS | {"primary_datacenter": "dc1"}
    async with operating(tmp_path, dc1=primary, dc2=secondary, dc3=SHARED) as at:
        for token in ("", "wrong"):
            assert (await at.join("dc2", "dc1", retry=True, token=token))["outcome"] == "waiting"
        attempt = await at.join("dc3", "dc1", retry=True, token=MANAGEMENT_TOKEN)
        assert attempt["outcome"] == "waiting", "dc1 is not its primary, so it must not see the token"
        assert attempt["reason"] == "run `rostra link accept dc3` in dc1"
        before = at.sites.row("dc1", "dc3")
        await at.join("dc3", "dc1", retry=True)
        assert at.states("dc1") == {"dc2": "waiting", "dc3": "waiting"}
        assert at.sites.row("dc1", "dc3") == before

        assert (await at.join("dc2", "dc1", retry=True, token=MANAGEMENT_TOKEN))["outcome"] == "linked"
        assert (await at.join("dc1", "dc3", retry=True))["outcome"] == "linked"
        await at.reaches("dc1", dc2="active", dc3="active")


async def test_removed_link_comes_back_only_if_an_operator_asks(tmp_path: Path) -> None:
    async with operating(tmp_path, dc1=SHARED, dc2=SHARED) as at:
        token = await at.token("dc1", "dc2")
        await at.call("dc2", "link.establish-configured", token=token)
        await at.sites.connected("dc1", "dc2")
        at.sites.cut("dc1", "dc2")
        await at.remove("dc1", "dc2")
        at.sites.heal("dc1", "dc2")
        await at.reaches("dc2", dc1="terminated")
        for site, other in (("dc1", "dc2"), ("dc2", "dc1")):
            assert (await at.join(site, other, retry=True))["outcome"] == "removed"
        await at.remove("dc2", "dc1")
        assert (await at.call("dc2", "link.establish-configured", token=token))["outcome"] == "removed"
        with pytest.raises(BadRequest, match="already used"):
            await at.call("dc2", "link.establish", token=token)
        with pytest.raises(NotFound, match="there is no link to dc1"):
            await at.remove("dc2", "dc1")
        assert at.states("dc1") == {}
        assert at.states("dc2") == {}

        assert (await at.join("dc2", "dc1"))["outcome"] == "linked"
        await at.sites.connected("dc1", "dc2")


async def test_link_learns_a_new_address_from_the_retry_loop(tmp_path: Path) -> None:
    async with operating(tmp_path, dc1=SHARED, dc2=SHARED) as at:
        at.sites.block("dc1", "dc2")
        await at.sites.introduce("dc1", "dc2")
        await at.sites.introduce("dc2", "dc1", servers=(), state="failing")
        await at.join("dc2", "dc1", retry=True)
        await at.sites.connected("dc1", "dc2")


async def test_primary_introduces_its_secondaries_and_its_link_needs_force(tmp_path: Path) -> None:
    secondary = ACLS | {"acl_management": "", "primary_datacenter": "dc1"}
    async with operating(
        tmp_path, dc1=ACLS | {"primary_datacenter": "dc1"}, dc2=secondary, dc3=secondary, dc4={}
    ) as at:
        for site in ("dc2", "dc3", "dc4"):
            await at.call(site, "link.establish-configured", token=await at.token("dc1", site))
        await at.reaches("dc2", dc1="active", dc3="active")
        await at.reaches("dc4", dc1="active")

        await eventually(lambda: at.server("dc2").node.tables.accessors, what="the tokens are replicated")
        with pytest.raises(Conflict, match="dc1 is the primary that this datacenter follows"):
            await at.remove("dc2", "dc1")
        await at.remove("dc2", "dc1", force=True)
        await at.reaches("dc1", dc2="terminated", dc3="active", dc4="active")


async def test_three_servers_may_use_the_same_configured_token_at_once(tmp_path: Path) -> None:
    async with operating(tmp_path, size=3, dc1={}, dc2={}) as at:
        token = await at.token("dc1", "dc2")
        dc2 = at.sites["dc2"]
        calls = [dc2.call("link.establish-configured", {"token": token}, at=name) for name in dc2.names]
        assert [attempt["outcome"] for attempt in await asyncio.gather(*calls)] == ["linked"] * 3
        await at.sites.connected("dc1", "dc2")


async def test_link_is_logged_once_if_it_is_requested_several_times_at_once(tmp_path: Path, capsys: Any) -> None:
    async with operating(tmp_path, dc1=SHARED, dc2=SHARED, dc3={}) as at:
        token = await at.token("dc1", "dc3")
        await asyncio.gather(*(at.join("dc2", "dc1", retry=True) for _ in range(3)))
        await asyncio.gather(*(at.call("dc3", "link.establish", token=token) for _ in range(3)))
        assert capsys.readouterr().err.count("added a link") == 4, "once at each end of two links"


async def test_cluster_that_is_still_forming_is_not_reported_as_a_refusal(tmp_path: Path, monkeypatch: Any) -> None:
    async with operating(tmp_path, dc1=SHARED, dc2=SHARED) as at:
        greeter = at.server("dc1").parts.federation.linking._greeter
        monkeypatch.setattr(greeter, "_about", lambda: {"name": "s1", "cluster": "", "datacenter": "dc1"})
        attempt = await at.join("dc2", "dc1", retry=True)
        assert attempt["outcome"] == "not-ready"
        assert attempt["reason"] == "dc1 has not formed its cluster yet"


async def test_link_keeps_every_address_of_its_token_and_reports_a_dead_forwarder(tmp_path: Path) -> None:
    forwarder = await asyncio.start_server(lambda _, writer: writer.close(), "127.0.0.1", 0)
    async with forwarder, operating(tmp_path, dc1={"advertise_wan": "wan.invalid"}, dc2={}) as at:
        dead = forwarder.sockets[0].getsockname()
        live = ("127.0.0.1", at.server("dc1").rpc_port)
        assert parse_link_token(await at.token("dc1", "dc2")).addresses == (("wan.invalid", live[1]),)
        with pytest.raises(NoLeader, match="closed the connection before the TLS handshake"):
            await at.call("dc2", "link.establish", token=await at.token("dc1", "dc2", addresses=[dead]))

        at.sites.block("dc1", "dc2")
        await at.call("dc2", "link.establish", token=await at.token("dc1", "dc2", addresses=[dead, live]))
        await at.sites.connected("dc1", "dc2")
        assert at.sites.row("dc2", "dc1").addresses == (live, dead)


async def test_replication_token_goes_only_to_the_current_primary_until_it_has_accepted(
    tmp_path: Path, monkeypatch: Any
) -> None:
    async with operating(tmp_path, dc1=SHARED, dc2=SHARED | {"primary_datacenter": "dc1"}) as at:
        sent = []
        node = at.server("dc2").node
        request = link_request.AskedServer.request

        async def record(server: link_request.AskedServer, asked: LinkRequest) -> Any:
            sent.append(asked.replication_token)
            return await request(server, asked)

        monkeypatch.setattr(link_request.AskedServer, "request", record)
        await at.join("dc2", "dc1", retry=True, token="first")
        await at.sites.connected("dc1", "dc2")
        await at.join("dc2", "dc1", retry=True, token="already accepted")
        await at.join("dc2", "dc1", token="by an operator")
        await node.own_write(SetPrimary("dc2", "federation", 2))
        await at.join("dc2", "dc1", token="after a promotion")
        assert sent == ["first", "", "by an operator", ""]


async def test_site_is_told_if_another_request_waits_under_its_cluster_id(tmp_path: Path) -> None:
    async with operating(tmp_path, dc1=SHARED | ACLS, dc2=SHARED) as at:
        await at.sites.introduce("dc1", "dc2", state="waiting", ca_pems=create_link_ca()[:1])
        attempt = await at.join("dc2", "dc1", retry=True)
        assert attempt["outcome"] == "refused"
        assert at.states("dc2") == {}
        assert "run `rostra link remove dc2` in dc1" in attempt["reason"]
