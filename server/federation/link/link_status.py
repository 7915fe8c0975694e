"""The leader's duty to record the status of each link in the Raft log. Damping keeps a steady link from writing."""

from rostra.runtime.concurrency.token_bucket import TokenBucket
from rostra.runtime.observability.log import get
from rostra.server.federation.link.live_link import LiveLink
from rostra.server.node.server_node import ServerNode
from rostra.server.state.federation.link import ACTIVE, CONFLICT, ESTABLISHING, FAILING, LinkRow, SetLink

log = get("link")

#: A link is failing once no server of this site has had a connection for this long.
FAILING_AFTER_S = 5.0
#: The reason of a link that stays failing is updated at most this often.
REASON_EVERY_S = 10.0
#: The round trip time is updated at most this often.
RTT_EVERY_S = 30.0
#: The interval of the reason for a link that is being made, for which an operator is waiting.
FIRST_REASON_EVERY_S = 0.5
#: A lower round trip time is recorded sooner, because the first sample of a connection is often too high.
LOWER_RTT_EVERY_S = 2.0
#: The round trip time is updated if it changes by both this share and RTT_STEP_US.
RTT_SHARE = 0.25
RTT_STEP_US = 5000
#: A link may cause this many writes at once, whatever the other site announces.
WRITES_BURST = 20
#: After the burst, it may cause one write per interval.
WRITE_EVERY_S = 5.0
#: This many gateways are remembered after the other site has withdrawn them. Gateways deregister one by one when a site
#: shuts down, and the link must find whichever returns first.
WITHDRAWN_GATEWAYS_MAX = 3


class LinkStatus:
    """Compares one link with its row, and writes the difference."""

    def __init__(self, node: ServerNode, link: LiveLink) -> None:
        self._node = node
        self._link = link
        self._writes = TokenBucket(rate=1 / WRITE_EVERY_S, burst=WRITES_BURST)
        self._reason_at = self._rtt_at = float("-inf")

    async def record(self) -> None:
        """Write what has changed, if anything. Call this on the leader. Raises RostraError."""
        row = self._node.tables.links.get(self._link.name)
        now = self._node.clock()
        if row != self._link.row or row is None or self._writes.wait_s(now) > 0:
            return
        wanted = self._connected(row, now) if self._link.down_since is None else self._disconnected(row, now)
        changes = {field: value for field, value in wanted.items() if getattr(row, field) != value}
        if not changes:
            return
        self._writes.take(now)
        if not await self._node.own_write(SetLink(row.name, changes, exists=True, cas=row.modify_index), hold_s=2):
            return
        if "rtt_us" in changes:
            self._rtt_at = now
        if changes.get("reason"):
            self._reason_at = now
        if changes.get("state") == ACTIVE:
            log.info("link is active", datacenter=row.name)
        elif "state" in changes:
            log.warn("link is not active", datacenter=row.name, state=wanted["state"], reason=wanted["reason"])

    def _connected(self, row: LinkRow, now: float) -> dict[str, object]:
        link = self._link
        rtt_s = self._link.rtt_s
        if rtt_s is None or link.card is None:
            return {}
        reason = link.conflict or self._mesh_problem(row.name)
        wanted: dict[str, object] = {"state": CONFLICT if link.conflict else ACTIVE, "reason": reason}
        # A card without the pinned CA is from a server that lags behind. Its CA must never be pinned again.
        if link.is_card_current and set(row.ca_pems) <= set(link.card["ca_pems"]):
            wanted |= link.fields
            withdrawn = [one for one in row.gateways if one not in link.fields["gateways"]]
            wanted["gateways"] = (*link.fields["gateways"], *withdrawn[:WITHDRAWN_GATEWAYS_MAX])
        rtt_us = max(1, round(rtt_s * 1e6))
        is_far = abs(rtt_us - row.rtt_us) > max(RTT_STEP_US, RTT_SHARE * row.rtt_us)
        every_s = RTT_EVERY_S if rtt_us > row.rtt_us else LOWER_RTT_EVERY_S
        if not row.rtt_us or (is_far and now - self._rtt_at >= every_s):
            wanted["rtt_us"] = rtt_us
        return wanted

    def _mesh_problem(self, name: str) -> str:
        """Return why the mesh does not fully work across a link that is connected, or ""."""
        report = self._node.tables.site_reports.get(name)
        imports = self._node.tables.import_status.get(name)
        if report is not None and report.refusal:
            return report.refusal
        return imports.problem if imports is not None and (imports.is_current or imports.is_stopped) else ""

    def _disconnected(self, row: LinkRow, now: float) -> dict[str, object]:
        link = self._link
        problems = (link.problem, *(view["problem"] for view in link.views.values()))
        reason = next(filter(None, problems), "")
        if row.state in (ESTABLISHING, FAILING):
            every_s = REASON_EVERY_S if row.state == FAILING else FIRST_REASON_EVERY_S
            return {"reason": reason} if reason and now - self._reason_at >= every_s else {}
        if link.down_since is not None and now - link.down_since >= FAILING_AFTER_S:
            return {"state": FAILING, "reason": reason or f"no server has a connection to {row.name}"}
        return {}
