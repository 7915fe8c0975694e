"""Compares the snapshot of a lost site with the sites that it was linked to, for `rostra recover rebuild`.

No server of the site runs yet, so the command connects by itself, with the link CA from the recovery data. Such a
connection can only compare: the other site neither counts it as its link nor sends requests over it.
"""

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial

from msgspec import Struct, field
from msgspec.structs import replace

from rostra.runtime.tls.link_ca import issue_link_certificate, link_context, server_name
from rostra.server.federation.link.channel import RESPONSE_BYTES_MAX
from rostra.server.federation.link.handshake import COMPARE_PROTOCOL, COMPARE_S, DIAL_S
from rostra.server.federation.link.link_client import LinkClient
from rostra.server.federation.replication.other_copy import OtherCopy, OwnCopy, fetch_copy
from rostra.server.federation.replication.protocol import VERB, copy_rows
from rostra.server.federation.replication.validation import NUMBER_MAX
from rostra.server.rpc.endpoint import HELLO_BYTES_MAX
from rostra.server.state.federation.lineage import (
    Lineage,
    LineageRow,
    lineage_of,
    stored_lineage,
    writer_of,
)
from rostra.server.state.federation.link import LinkRow
from rostra.server.state.federation.link_identity import LINK_CA_KEY
from rostra.server.state.federation.primary import followed, other_members
from rostra.server.state.federation.replication import ReplicationRow, overwrite
from rostra.server.state.tables import Tables
from rostra.wire.conventions.site_changes import SiteChanges
from rostra.wire.errors import NoLeader, RostraError
from rostra.wire.rpc import check_hello, hello
from rostra.wire.transport.connection import FrameConnection
from rostra.wire.values.address import host_port
from rostra.wire.values.text import printable

#: Opens a TLS connection to a linked site: (the rebuilt tables, connection, link, host, port).
Dial = Callable[[Tables, FrameConnection, LinkRow, str, int], Awaitable[object]]


class Findings(Struct):
    """The result of `reconcile`."""

    primary: str = ""  # the site whose current data has replaced the snapshot's copy
    newer: list[str] = field(default_factory=list)  # the sites that have changes which the snapshot lacks
    sites: list[SiteChanges] = field(default_factory=list)
    unreached: dict[str, str] = field(default_factory=dict)  # the reasons, by site
    unknown: list[str] = field(default_factory=list)  # the unreached members of the federation

    @property
    def needs_force(self) -> bool:
        """True if the snapshot lacks changes of another site, or may lack them."""
        return bool(self.sites or self.unknown)


async def _dial(tables: Tables, connection: FrameConnection, link: LinkRow, host: str, port: int) -> object:
    cluster = tables.cluster.rows[""]
    credentials = issue_link_certificate(tables.link_ca.rows[""].lineage, tables.secrets.rows[LINK_CA_KEY])
    context = link_context(credentials, link.ca_pems, is_server=False)
    return await connection.dial(host, port, context, server_name(cluster.datacenter, cluster.cluster_id))


async def reconcile(tables: Tables, index: int, now_ms: int, dial: Dial = _dial) -> Findings:
    """Compare the rebuilt `tables` with each linked site of their federation.

    If one of them is the primary now and lacks nothing, `tables` take its data and follow it, so that nothing that was
    revoked after the snapshot is valid even for a moment.
    """
    findings = Findings()
    own = await OwnCopy.of_rows(tables, copy_rows(tables), lineage_of(tables, index))
    own = replace(own, lineage=own.lineage._replace(position=stored_lineage(tables).position))  # the snapshot's
    recorded = writer_of(tables)

    async def compare(link: LinkRow) -> OtherCopy | None:
        try:
            async with asyncio.timeout(COMPARE_S):
                return await _compare(tables, link, own, now_ms, dial)
        except (RostraError, TimeoutError) as e:
            findings.unreached[link.name] = printable(str(e)) or f"it took more than {COMPARE_S:g} s"
            return None

    links = [link for _, link in sorted(tables.links.rows.items()) if link.is_datacenter]
    copies = filter(None, await asyncio.gather(*map(compare, links)))
    members = [other for other in copies if other.primary.federation_id == recorded.federation_id]
    primaries = [
        other
        for other in members
        if other.primary.datacenter == other.site
        and (other.primary == recorded or other.primary.epoch > recorded.epoch)
    ]
    current = max(primaries, key=lambda other: other.primary.epoch, default=None)
    if current is not None and not current.lacks_own_changes and _is_newest(current, members):
        _follow(tables, current, now_ms)
        findings.primary = current.site
        return findings
    findings.unknown = sorted(findings.unreached.keys() & {followed(tables), *other_members(tables)})
    newer_sites = [await other.changes_there(waits=True) for other in members if other.has_newer_changes]
    if newer_sites:
        # The snapshot lacks the objects that were written after it, and still has those that were deleted after it.
        written_later = sorted({name for site in newer_sites for name in site.lost})
        deleted_later = sorted({name for site in newer_sites for name in site.returning})
        findings.newer = [site.datacenter for site in newer_sites]
        own_changes = SiteChanges(own.site, written_later, deleted_later)
        findings.sites = [own_changes, *(() if followed(tables) else newer_sites)]
    return findings


def _is_newest(primary: OtherCopy, members: list[OtherCopy]) -> bool:
    """Return False if a site has changes that both `primary` and the snapshot lack."""
    *earlier, (writer, first, _, _) = primary.batch.lineage.spans
    ongoing = Lineage(spans=(*earlier, (writer, first, NUMBER_MAX, None)))  # a secondary may have been read later
    return all(not other.has_newer_changes or ongoing.supersedes(other.batch.lineage, other.site) for other in members)


def _follow(tables: Tables, primary: OtherCopy, now_ms: int) -> None:
    batch = primary.batch
    overwrite(tables, ((name, key, row) for (name, key), row in batch.changes.items()))
    tables.handover.remove("")
    tables.primary.put("", primary.primary)
    tables.replication.put("", ReplicationRow("", primary.primary, batch.primary_index, now_ms))
    tables.lineage.put("", LineageRow(batch.lineage.position, batch.lineage.spans, terms=batch.lineage.terms))


async def _compare(tables: Tables, link: LinkRow, own: OwnCopy, now_ms: int, dial: Dial) -> OtherCopy:
    """Try each address of a site in turn. Raises NoLeader with the reasons."""
    servers = [] if link.gateways_only else [(host, port) for _, host, port, _ in link.servers]
    reasons = []
    for host, port in dict.fromkeys((*servers, *link.addresses, *link.gateways)):
        connection = FrameConnection(frame_bytes_max=HELLO_BYTES_MAX)
        first = connection.first_frame()
        try:
            async with asyncio.timeout(DIAL_S):
                await dial(tables, connection, link, host, port)
                cluster_id = tables.cluster.rows[""].cluster_id
                connection.send(hello(COMPARE_PROTOCOL, datacenter=own.site, cluster=cluster_id, to=link.cluster_id))
                client = _client(connection, await first)
            return await fetch_copy(link.name, partial(client.byte_stream, VERB), tables, own, now_ms, any_role=True)
        except (OSError, ValueError, RostraError) as e:
            reasons.append(f"{host_port(host, port)}: {str(e) or 'no response'}")
        finally:
            first.cancel()
            connection.abort("the comparison has ended")
    raise NoLeader("; ".join(reasons) or "no address is known")


def _client(connection: FrameConnection, payload: bytes) -> LinkClient:
    answer = check_hello(payload)
    if "refusal" in answer:
        raise NoLeader("it has no accepted link to this datacenter")
    client = LinkClient(connection, answer)
    connection.raise_bound(RESPONSE_BYTES_MAX)
    connection.on_frame = client.on_frame
    connection.on_lost = client.on_lost
    return client
