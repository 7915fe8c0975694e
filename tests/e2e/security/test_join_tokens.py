"""`rostra init` and join tokens: a cluster that has ACLs from the first command, and which nodes may join it."""

import asyncio
import json
import re
import time
from functools import partial
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import serialization

from rostra.agent.cluster.membership.token_join import join
from rostra.runtime.tls.enrolment_ca import join_authority
from rostra.runtime.tls.identity import NodeIdentity
from rostra.runtime.tls.join_token import JoinToken, parse_join_token
from rostra.runtime.tls.secret import generate_secret
from rostra.wire.errors import Denied, NoLeader, RostraError
from rostra.wire.rpc import RpcClient, check_hello, hello
from rostra.wire.transport.connection import FrameConnection
from tests.support import waiting
from tests.support.hosts.init import PORTS, Founded, Host
from tests.support.processes import Processes, dig_short, eventually

pytestmark = [pytest.mark.slow, pytest.mark.e2e]


@pytest.fixture(scope="module")
def founded(module_processes: Processes) -> Founded:
    server = Host.new(module_processes, "s1")
    done = server.init()
    assert done.status == 0, done.err
    management, invitation = re.findall(r"^    (\S+)$", done.out, re.MULTILINE)[:2]
    again = server.init()
    assert again.status == 1
    assert "already exists" in again.err
    server.start()
    found = Founded(server, management, invitation)
    eventually("the server runs again", lambda: found.members() == {"s1": "server"}, 20)
    return found


def test_new_cluster_is_default_deny_and_usable(founded: Founded) -> None:
    refused = founded.server.rostra("kv", "put", "a", "1")
    assert refused.status == 1
    assert "anonymous token lacks permission 'key:write' on \"a\"" in refused.err
    assert founded.server.rostra("kv", "put", "a", "1", token=founded.management).status == 0


def test_each_host_joins_with_its_own_token_which_cannot_be_reused(
    founded: Founded, module_processes: Processes
) -> None:
    client = Host.new(module_processes, "c1")
    server = Host.new(module_processes, "s2")
    done = client.init("-join=-", stdin=founded.invitation + "\n")
    assert done.status == 0, done.err
    assert f'["{founded.server.address}:{PORTS.serf}"]' in (client.directory / "config/rostra.hcl").read_text()
    done = server.init("-join=-", stdin=founded.new_token("-role=server", "-node=s2"))
    assert done.status == 0, done.err
    client.start()
    server.start()
    roles = {"s1": "server", "s2": "server", "c1": "client"}
    eventually("all are members", lambda: founded.members() == roles, 40)
    peers = partial(founded.server.rostra, "operator", "raft", "list-peers", token=founded.management)
    eventually("autopilot lets the server in", lambda: re.search(r"^s2 ", peers().out, re.MULTILINE), 20)
    catalog = "its agent has a token for its own node"
    eventually(catalog, lambda: "c1" in founded.server.rostra("catalog", "nodes", token=founded.management).out, 20)
    eventually("hosts find each other", lambda: client.finds("s1", "s2") and server.finds("c1"), 20)
    thief = Host.new(module_processes, "c2")
    done = thief.init("-join=-", stdin=founded.invitation)
    assert done.status == 1
    assert "was used by node c1, which has another key" in done.err
    why = founded.server.rostra("join", "why", "c2", token=founded.management).out
    assert "was used by node c1" in why
    assert "was used by node c1" in founded.server.rostra("join", "why", "C2", token=founded.management).out


def test_an_agent_joins_by_the_token_in_its_configuration(founded: Founded, module_processes: Processes) -> None:
    host = Host.new(module_processes, "c3")
    settings = {"node_name": "c3", "bind_addr": host.address, "data_dir": f"{host.directory}/data"}
    settings["join_token"] = founded.new_token("-node=c3")
    (host.directory / "config" / "agent.json").write_text(json.dumps(settings))
    host.start()
    eventually("it is a member", lambda: founded.members().get("c3") == "client", 20)


def test_host_with_a_full_name_gets_a_token_for_its_node_and_dns(founded: Founded, module_processes: Processes) -> None:
    host = Host.new(module_processes, "Db1.example.test")
    done = host.init("-join=-", stdin=founded.new_token())
    assert done.status == 0, done.err
    assert "DNS cannot" not in done.err

    host.start()

    eventually("it resolves services", lambda: dig_short(host.address, PORTS.dns, "consul.service.consul"), 20)
    eventually("others find it", lambda: founded.server.finds(host.name), 20)
    made = host.rostra("acl", "token", "create", f"-node-identity={host.name}:dc1", token=founded.management)
    assert made.status == 0, made.err


def test_token_admits_only_its_intended_node_until_it_expires(founded: Founded, tmp_path: Path) -> None:
    async def refused(text: str, name: str, key: str) -> str:
        with pytest.raises(RostraError) as error:
            await join(parse_join_token(text), tmp_path / key, name)
        return error.value.message

    async def all_of_them() -> None:
        token = founded.new_token("-node=d1", "-ttl=1h")
        assert "is for node d1, not for d2" in await refused(token, "d2", "a")
        first = await join(parse_join_token(token), tmp_path / "a", "d1")
        again = await join(parse_join_token(token), tmp_path / "a", "d1")  # its connection may have broken
        keys = [x509.load_pem_x509_certificate(a["cert_pem"].encode()).public_key() for a in (first, again)]
        assert keys[0] == keys[1]
        assert "was used by node d1" in await refused(token, "d1", "b")
        short = founded.new_token("-ttl=1s")
        ends = time.time() + 1.0
        eventually("its time is over", lambda: time.time() > ends)
        assert "the join token ended" in await refused(short, "d3", "c")
        listed = founded.server.rostra("join-token", "list", "-format=json", token=founded.management).out
        for one in json.loads(listed):
            if one["Node"] == "d1":
                founded.server.rostra("join-token", "revoke", one["ID"], token=founded.management)

        async def is_unknown() -> bool:  # until the listener drops the token, the server reports it as revoked
            return "does not know the join token" in await refused(token, "d1", "a")

        await waiting.eventually(is_unknown)
        guessed = JoinToken(bytes(32), parse_join_token(token).ca_pem, parse_join_token(token).servers)
        assert "does not know the join token" in await refused(str(guessed), "d4", "d")

    asyncio.run(all_of_them())


def test_token_admits_as_many_keys_as_it_has_uses(founded: Founded, tmp_path: Path) -> None:
    token = parse_join_token(founded.new_token("-uses=2", "-ttl=300h"))

    async def is_let_in(name: str) -> bool:
        try:
            return bool(await join(token, tmp_path / name, name))
        except RostraError as error:
            print(error.message)
            return False

    async def all_of_them() -> None:
        for name in ("u1", "u2"):
            await waiting.eventually(partial(is_let_in, name))
        with pytest.raises(RostraError, match="was used by"):
            await join(token, tmp_path / "u3", "u3")

    asyncio.run(all_of_them())
    assert "2 of 2: u1, u2" in founded.server.rostra("join-token", "list", token=founded.management).out


def test_join_token_grants_no_other_access(founded: Founded, tmp_path: Path) -> None:
    token = parse_join_token(founded.new_token())
    host, _, port = token.servers[0][0].rpartition(":")

    async def knock(protocol: str, verb: str, *arguments: object, issuer: str = "") -> None:
        identity = NodeIdentity.joining(tmp_path, "x1", token)
        if issuer:
            _write_leaf_of(issuer, identity, token)
        connection = FrameConnection()
        first = connection.first_frame()
        await connection.dial(host, int(port), identity.client_context())
        try:
            connection.send(hello(protocol, name="x1", node_id=identity.node_id))
            client = RpcClient(connection, check_hello(await first))
            connection.on_frame = client.on_frame
            connection.on_lost = client.on_lost
            await client.call(verb, *arguments)
        finally:
            connection.close()

    def may_knock() -> bool:  # the listener accepts the token a moment after its creation
        try:
            asyncio.run(knock("rpc", "ping"))
        except RostraError as error:
            return isinstance(error, Denied)
        return True

    eventually("the token counts", may_knock)
    for protocol in ("rpc", "peer", "raft", "bootstrap"):
        with pytest.raises(Denied, match="can only be used to join"):
            asyncio.run(knock(protocol, "ping"))
    # OpenSSL takes an issuer's name in any case and with any spaces: it must not open more.
    name = join_authority(token.secret)[0].subject.get_attributes_for_oid(x509.NameOID.COMMON_NAME)[0].value
    assert isinstance(name, str)
    for spelled in (name.upper(), name.replace(" ", "  "), f" {name}"):
        for protocol in ("rpc", "bootstrap"):
            with pytest.raises(Denied, match="can only be used to join"):
                asyncio.run(knock(protocol, "ping", issuer=spelled))
    for verb, arguments in (("act", ("ping", {}, {})), ("read", ("kv.get", {}, 0, {})), ("write", ())):
        with pytest.raises(Denied, match="can only be used to join"):
            asyncio.run(knock("join", verb, *arguments))


def _write_leaf_of(issuer: str, identity: NodeIdentity, token: JoinToken) -> None:
    """The certificate of the node, with another spelling of who has issued it."""
    shown = x509.load_pem_x509_certificate(identity.cert_path.read_bytes())
    builder = (
        x509.CertificateBuilder()
        .subject_name(shown.subject)
        .issuer_name(x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, issuer)]))
        .public_key(shown.public_key())
        .serial_number(7)
        .not_valid_before(shown.not_valid_before_utc)
        .not_valid_after(shown.not_valid_after_utc)
    )
    for extension in shown.extensions:
        builder = builder.add_extension(extension.value, extension.critical)
    leaf = builder.sign(join_authority(token.secret)[1], None)
    identity.cert_path.write_bytes(leaf.public_bytes(serialization.Encoding.PEM))


def test_server_of_another_cluster_is_not_trusted(
    founded: Founded, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    token = parse_join_token(founded.new_token())
    client = JoinToken(token.secret, token.ca_pem, ((token.servers[0][0], "ab" * 16),))
    monkeypatch.setattr(
        "rostra.agent.cluster.membership.token_join.peer_key_hash", lambda _: "cd" * 32
    )  # it relays the proof
    with pytest.raises(NoLeader, match="did not prove to be a server"):
        asyncio.run(join(client, tmp_path / "node", "y1"))
    other = NodeIdentity.open(tmp_path / "other", "s1", [generate_secret()])
    false = JoinToken(token.secret, other.anchors_pem, token.servers)
    with pytest.raises(NoLeader, match="not a server of the cluster that created the join token"):
        asyncio.run(join(false, tmp_path / "node", "y1"))


def test_a_node_whose_key_was_revoked_is_cut_off_and_does_not_come_back(
    founded: Founded, module_processes: Processes
) -> None:
    host = Host.new(module_processes, "lost")
    assert host.init("-join=-", stdin=founded.new_token()).status == 0
    host.start()
    eventually("it is a member", lambda: founded.members().get("lost") == "client", 20)
    done = founded.server.rostra("operator", "node", "revoke", "lost", token=founded.management)
    assert done.status == 0, done.err
    assert done.out.splitlines()[:2] == ["lost is disconnected, and its key is revoked.", "Deleted tokens:"]
    assert "agent of lost, by join token" in done.out
    eventually("it is no member", lambda: (now := founded.members()) and "lost" not in now)
    eventually(
        "its agent says why it is alone",
        lambda: "this node's key was revoked" in module_processes.logs(),
        20,
    )
    with pytest.raises(Denied, match="this node's key was revoked"):
        asyncio.run(join(parse_join_token(founded.new_token()), host.directory / "data", "other"))
    listed = founded.server.rostra("operator", "node", "list-revoked", "-format=json", token=founded.management).out
    (key,) = [one["KeyHash"] for one in json.loads(listed) if one["Node"] == "lost"]
    done = founded.server.rostra("operator", "node", "restore", key, token=founded.management)
    assert "may join again" in done.out, done.err
    eventually("it is a member again", lambda: founded.members().get("lost") == "client", 40)


def test_revocation_through_the_nodes_own_agent_says_how_to_get_its_result(
    founded: Founded, module_processes: Processes
) -> None:
    host = Host.new(module_processes, "self")
    assert host.init("-join=-", stdin=founded.new_token()).status == 0
    host.start()
    eventually("it is connected", lambda: "self" in host.rostra("members", token=founded.management).out, 20)

    done = host.rostra("operator", "node", "revoke", "self", token=founded.management)

    assert done.status == 1
    assert "on another host with `rostra operator node list-revoked`" in done.err
    listed = founded.server.rostra("operator", "node", "list-revoked", token=founded.management).out
    assert "self" in listed
