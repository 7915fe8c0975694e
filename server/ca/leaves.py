"""Signs leaf certificates for services and agents. Every server signs, within the CA's configured rate limits."""

import asyncio
import secrets
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager

from rostra.acl.authorizer import Authorizer
from rostra.acl.identity import AgentIdentity, ServiceIdentity
from rostra.mesh.gateways import INGRESS, certificate_names
from rostra.runtime.concurrency.essential_threads import in_essential_thread
from rostra.server.ca.issue import CSR_BYTES_MAX, sign_leaf
from rostra.server.ca.node_certificates import SIGNING_MAX
from rostra.server.ca.rotation import chain_of
from rostra.server.ca.seal_keys import SealKeys
from rostra.server.ca.settings import Settings, settings_of
from rostra.server.ca.status import lost_key, not_yet_valid
from rostra.server.node.server_node import ServerNode
from rostra.server.node.timers import SIGN
from rostra.server.rpc.arguments import Peer
from rostra.server.rpc.method import Arguments, by_node_key, handle, method_table, text_in
from rostra.server.state.engine.lookups import Lookups
from rostra.server.state.mesh.authority import Authority, authority_of, signing_key_name
from rostra.server.state.mesh.config_entry import find_entry
from rostra.wire.caller import Caller
from rostra.wire.errors import BadRequest, Denied, NoLeader, RostraError
from rostra.wire.methods.ca import SIGN_AGENT_LEAF, SIGN_LEAF, AgentCsr, ServiceCsr, SignedLeaf
from rostra.wire.values.address import SANS_MAX, is_address, is_dns_name

#: A request that the rate limit would delay for longer is refused.
QUEUED_S = 5.0


async def present_ca(node: ServerNode) -> Authority:
    """Return the mesh CA's up-to-date state. Raises NoLeader if there is no leader, or if the CA has no root yet."""
    await node.barrier("default")
    if not node.tables.roots.rows:
        raise NoLeader("the mesh CA is not ready yet: the leader creates the first root after its election")
    return authority_of(node.tables)


def _service_write(can: Authorizer, tables: Lookups, args: Arguments) -> bool:
    return can.service_write(text_in(args, "service", 255))


class LeafSigner:
    """Handlers that sign leaf certificates. `signs_agents` also allows signing agents' certificates for
    `auto_encrypt`.
    """

    def __init__(self, node: ServerNode, keys: SealKeys, *, signs_agents: bool = False) -> None:
        self._node = node
        self._keys = keys
        self._signs_agents = signs_agents
        self._asking = self._signing = 0
        self._free_at = 0.0
        self._done = asyncio.Event()
        self.table = method_table(
            handle(SIGN_LEAF, self.sign, _service_write),
            handle(SIGN_AGENT_LEAF, self.sign_agent, by_node_key),
        )

    async def sign(self, peer: Peer, args: ServiceCsr, caller: Caller | None) -> SignedLeaf:
        service = text_in(args, "service", 255)
        csr_pem = text_in(args, "csr_pem", CSR_BYTES_MAX)
        ca = await present_ca(self._node)
        ingress = find_entry(self._node.tables, (INGRESS, service.lower()))
        hosts = certificate_names(ingress, self._node.datacenter) if ingress and ingress["Name"] == service else []
        uri = ServiceIdentity(ca.active.trust_domain, self._node.datacenter, service).uri
        return {**await self._issue(ca, csr_pem, uri, hosts), "service": service}

    async def sign_agent(self, peer: Peer, args: AgentCsr, caller: Caller | None) -> SignedLeaf:
        if not self._signs_agents:
            raise Denied("this server signs no certificates for agents: set auto_encrypt.allow_tls on all servers")
        member = self._node.tables.members.get(peer.name)
        if peer.local or peer.join_token or member is None or member.key_hash != peer.key_hash:
            raise Denied("only a client agent that is a member of the cluster gets a certificate for auto_encrypt")
        csr_pem = text_in(args, "csr_pem", CSR_BYTES_MAX)
        names = args.get("names", ())
        if not isinstance(names, list | tuple) or len(names) > 2 * SANS_MAX or not all(type(n) is str for n in names):
            raise BadRequest(f"names: must be a list of at most {2 * SANS_MAX} strings")
        hosts = [name for name in dict.fromkeys(["localhost", *names]) if not is_address(name)]
        addresses = [name for name in dict.fromkeys(["127.0.0.1", "::1", *names]) if is_address(name)]
        if not all(map(is_dns_name, hosts)):
            raise BadRequest("names: each must be a DNS name or an IP address")
        ca = await present_ca(self._node)
        uri = AgentIdentity(ca.active.trust_domain, self._node.datacenter, peer.name).uri
        return await self._issue(ca, csr_pem, uri, hosts, addresses)

    async def _issue(
        self, ca: Authority, csr_pem: str, uri: str, hosts: Sequence[str], addresses: Sequence[str] = ()
    ) -> SignedLeaf:
        root = ca.active
        settings = settings_of(ca.config)
        name = signing_key_name(ca.active)
        began = self._node.clock()
        async with self._turn(settings):
            if not (key := await self._keys.opened([(name, ca.secrets[name])])):
                raise RostraError(str(lost_key(ca)))
            now_ms = self._node.wall_ms()
            if alarm := not_yet_valid(ca, now_ms):
                raise RostraError(f"the mesh CA cannot sign: {alarm}")
            leaf = await in_essential_thread(
                sign_leaf,
                root,
                key[name],
                csr_pem,
                uri=uri,
                now_ms=now_ms,
                ttl_s=settings.leaf_ttl_s,
                serial=secrets.randbits(120) | 1,
                hosts=hosts,
                addresses=addresses,
            )
        self._node.timers[SIGN].add(self._node.clock() - began)
        return {
            "cert_pem": leaf.cert_pem + chain_of(ca),
            "serial": leaf.serial_hex,
            "valid_after_ms": leaf.valid_after_ms,
            "valid_before_ms": leaf.valid_before_ms,
            "root_id": root.id,
            "uri": leaf.uri,
        }

    @asynccontextmanager
    async def _turn(self, settings: Settings) -> AsyncIterator[None]:
        now = self._node.clock()
        wait_s = max(0.0, self._free_at - now) if settings.leaves_per_s else 0.0
        if self._asking >= SIGNING_MAX or wait_s > QUEUED_S:
            raise RostraError("too many certificate requests at once; try again, or raise CSRMaxPerSecond")
        self._free_at = now + wait_s + (1 / settings.leaves_per_s if settings.leaves_per_s else 0.0)
        self._asking += 1
        try:
            await asyncio.sleep(wait_s)
            while self._signing >= (settings.leaves_at_once or SIGNING_MAX):
                self._done.clear()
                await self._done.wait()
        finally:
            self._asking -= 1
        self._signing += 1
        try:
            yield
        finally:
            self._signing -= 1
            self._done.set()
