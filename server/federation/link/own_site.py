"""This site's identity on its links: its card, its link CA, and this server's TLS contexts."""

import ssl

from rostra.runtime.observability.log import get
from rostra.runtime.tls.link_ca import create_link_ca, issue_link_certificate, link_context
from rostra.server.federation.link.own_gateways import gateway_addresses
from rostra.server.federation.link.site_card import SiteCard, link_level
from rostra.server.node.server_node import ServerNode
from rostra.server.state.federation.link import LINKS_MAX, LinkServer
from rostra.server.state.federation.link_identity import LINK_CA_KEY, SetLinkCa, SetWanAddress
from rostra.server.state.federation.primary import PrimaryRow
from rostra.server.state.membership.cluster_ca import hash_of, trust_of

log = get("link")


class OwnSite:
    """This site as other sites see it. `wan_address` is this server's, or "" if it has no separate one."""

    def __init__(self, node: ServerNode, wan_address: str) -> None:
        self._node = node
        self._gateways: tuple[tuple[str, int], ...] = ()
        self._wan_address = wan_address
        self._lineage: tuple[str, ...] = ()
        self._credentials_pem = ""
        self._contexts: dict[tuple[tuple[str, ...], bool], ssl.SSLContext] = {}

    @property
    def has_ca(self) -> bool:
        return bool(self._node.tables.link_ca.rows)

    def card(self) -> SiteCard:
        """Return this site's card. The link CA must exist."""
        tables = self._node.tables
        cluster = tables.cluster.rows[""]
        primary = tables.primary.get("") or PrimaryRow("")
        gateways = self._node.store.try_read(gateway_addresses)
        if gateways is not None:  # heartbeats cannot wait, and otherwise repeat the previous addresses
            self._gateways = gateways
        return {
            "cluster_id": cluster.cluster_id,
            "datacenter": cluster.datacenter,
            "level": link_level(tables.level),
            "feature_level": tables.level,
            "ca_pems": tables.link_ca.rows[""].lineage,
            "servers": self._servers(),
            "gateways": self._gateways,
            "primary": primary.datacenter,
            "federation_id": primary.federation_id,
            "epoch": primary.epoch,
        }

    def _servers(self) -> tuple[LinkServer, ...]:
        tables = self._node.tables
        raft = self._node.raft
        servers = []
        for server in raft.members if raft is not None else ():
            member = tables.members.get(server.name)
            host = tables.wan_addresses.get(server.name) or server.host
            servers.append((server.name, host, server.port, member.version if member is not None else ""))
        return tuple(sorted(servers))

    def context(self, pinned: tuple[str, ...], *, is_server: bool) -> ssl.SSLContext:
        """Return the TLS context for a site with these pinned CAs. The link CA must exist. Raises OSError."""
        tables = self._node.tables
        lineage = tables.link_ca.rows[""].lineage
        if lineage != self._lineage or len(self._contexts) > 4 * LINKS_MAX:
            self._credentials_pem = issue_link_certificate(lineage, tables.secrets.rows[LINK_CA_KEY])
            self._lineage = lineage
            self._contexts = {}
        key = pinned, is_server
        if key not in self._contexts:
            self._contexts[key] = link_context(self._credentials_pem, pinned, is_server=is_server)
        return self._contexts[key]

    async def create(self) -> None:
        """Create the link CA unless it exists, and record this server's WAN address. Raises RostraError."""
        await self._node.barrier("default")
        if not self.has_ca:
            await self._node.own_write(SetLinkCa(*create_link_ca(), self._cluster_ca()))
            await self._node.barrier("default")
        await self._record_address()

    @property
    def is_outdated(self) -> bool:
        """True if `update` has work to do, here or on the leader."""
        return self.has_ca and (self._is_ca_outdated() or self._is_address_outdated())

    async def update(self) -> None:
        """Record this server's WAN address. On the leader, follow a rotation of the cluster CA. Raises RostraError."""
        await self._record_address()
        if self._node.is_leader and self._is_ca_outdated():
            tables = self._node.tables
            previous = tables.link_ca.rows[""].lineage[0]
            cert_pem, key_pem = create_link_ca((previous, tables.secrets.rows[LINK_CA_KEY]))
            if await self._node.own_write(SetLinkCa(cert_pem, key_pem, self._cluster_ca(), previous), hold_s=2):
                log.info("link CA rotated", ca=hash_of(cert_pem))

    async def _record_address(self) -> None:
        if self._is_address_outdated():
            await self._node.own_write(SetWanAddress(self._node.name, self._wan_address), hold_s=2)
            await self._node.barrier("default")

    def _cluster_ca(self) -> str:
        return hash_of(trust_of(self._node.tables).ca_pem)

    def _is_ca_outdated(self) -> bool:
        return self._node.tables.link_ca.rows[""].cluster_ca != self._cluster_ca()

    def _is_address_outdated(self) -> bool:
        return self._node.tables.wan_addresses.rows.get(self._node.name, "") != self._wan_address
