"""Signs the leaves of services, at every server, as fast as the CA's configuration allows."""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

from rostra.acl.authorizer import Authorizer
from rostra.acl.identity import ServiceIdentity
from rostra.mesh.gateways import INGRESS, certificate_names
from rostra.server.acts import SIGNING_MAX, text_in
from rostra.server.ca.issue import CSR_BYTES_MAX, sign_leaf
from rostra.server.ca.rotation import chain_of
from rostra.server.ca.seal_keys import SealKeys
from rostra.server.ca.settings import Settings, settings_of
from rostra.server.endpoint import Act
from rostra.server.node import ServerNode
from rostra.server.requests import Peer
from rostra.server.state.authority import Authority, authority_of, signing_key_name
from rostra.server.state.config_entry import find_entry
from rostra.server.state.tables import Tables
from rostra.server.timers import SIGN
from rostra.wire.caller import Caller
from rostra.wire.errors import NoLeader, RostraError

#: A request that would wait longer for its turn is refused.
QUEUED_S = 5.0
KEY_IS_LOST = (
    "no server that can be reached has the key that opens the CA:"
    " bring one back with its seal-keys/, or make a new root: rostra connect ca rotate"
)


async def present_ca(node: ServerNode) -> Authority:
    """With all that was written before. Raises NoLeader."""
    await node.barrier("default")
    if not node.tables.roots.rows:
        raise NoLeader("the mesh CA is not ready yet: the leader makes its first root after its election")
    return authority_of(node.tables)


def _of_the_service(can: Authorizer, tables: Tables, args: dict[str, Any]) -> bool:
    return can.service_write(text_in(args, "service", 255))


class LeafSigner:
    """`table` is as that of `Acts`."""

    def __init__(self, node: ServerNode, keys: SealKeys) -> None:
        self._node, self._keys = node, keys
        self._asking = self._signing = 0
        self._free_at = 0.0
        self._done = asyncio.Event()
        self.table = {"connect.sign": Act(self.sign, _of_the_service)}

    async def sign(self, peer: Peer, args: dict[str, Any], caller: Caller | None) -> Any:
        """{csr_pem, service} -> {cert_pem, serial, valid_after_ms, valid_before_ms, root_id, uri, service}"""
        service, csr_pem = text_in(args, "service", 255), text_in(args, "csr_pem", CSR_BYTES_MAX)
        ca = await present_ca(self._node)
        root, settings, name = ca.active, settings_of(ca.config), signing_key_name(ca.active)
        ingress = find_entry(self._node.tables, (INGRESS, service.lower()))
        hosts = certificate_names(ingress, self._node.datacenter) if ingress and ingress["Name"] == service else []
        began = self._node.clock()
        async with self._turn(settings):
            if not (key := await self._keys.opened([(name, ca.secrets[name])])):
                raise RostraError(KEY_IS_LOST)
            leaf = await asyncio.to_thread(
                sign_leaf,
                root,
                key[name],
                csr_pem,
                uri=ServiceIdentity(root.trust_domain, self._node.datacenter, service).uri,
                now_ms=self._node.wall_ms(),
                ttl_s=settings.leaf_ttl_s,
                serial=secrets.randbits(120) | 1,
                hosts=hosts,
            )
        self._node.timers[SIGN].add(self._node.clock() - began)
        return {
            "cert_pem": leaf.cert_pem + chain_of(ca),
            "serial": leaf.serial_hex,
            "valid_after_ms": leaf.valid_after_ms,
            "valid_before_ms": leaf.valid_before_ms,
            "root_id": root.id,
            "uri": leaf.uri,
            "service": service,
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
