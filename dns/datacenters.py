"""Selection of the records for names of other datacenters, and of all datacenters. This module does no I/O.

A datacenter is in one of three conditions. It is *current*, or it is unreachable and has *last known* data, or it is
*missing*: unreachable, or refusing, without any data. Last known data may confirm that a name exists, but never that it
does not: such a query fails with SERVFAIL, which resolvers do not cache as they cache NXDOMAIN.
"""

import time
from collections.abc import Sequence
from typing import NamedTuple

from rostra.dns.answer import RECORDS_MAX, AnswerPlan, DnsConfig, plan_nothing, plan_service, plan_texts
from rostra.dns.message import NOERROR, NXDOMAIN, SERVFAIL, TYPE_TXT, Record, stale_answer_option, with_priority
from rostra.dns.name import Lookup
from rostra.dns.source import Instance, LiveRows

#: How long an answer from several datacenters waits for one of them. It is less than the server waits for an answer.
PATIENCE_S = 1.0
TEXT_CHARS_MAX = 255
SILENT = "it does not respond"
UNREACHABLE = "it is unreachable"


class SiteInstances(NamedTuple):
    """The instances of a service in one datacenter, as far as they are known.

    `age_s` is 0 if the instances are current. `problem` says why they are not. If `is_missing`, there is no data.
    """

    datacenter: str
    instances: Sequence[Instance] = ()
    age_s: float = 0.0
    problem: str = ""
    is_missing: bool = False

    @property
    def is_current(self) -> bool:
        return not (self.is_missing or self.age_s)

    @property
    def condition(self) -> str:
        """Describe the data in a line such as `dc2 is missing: the link is down`."""
        if self.is_current:
            return f"{self.datacenter} is current"
        state = "is missing" if self.is_missing else f"is as last known {self.age_s:.0f} s ago"
        return f"{self.datacenter} {state}: {self.problem}"[:TEXT_CHARS_MAX]


class Patience:
    """A view that becomes ready when another view has loaded or failed, or after `wait_s` or `PATIENCE_S`.

    A query that can do without a datacenter waits for this, so that it is answered even if that datacenter is silent.
    Only the first queries wait: the time starts when the datacenter's watch does.
    """

    def __init__(self, view: LiveRows, wait_s: float | None = None) -> None:
        self._view = view
        self._until = time.monotonic() + (wait_s or PATIENCE_S)
        self._has_waited = False

    @property
    def is_ready(self) -> bool:
        return self._has_waited or self._view.is_ready

    async def ready(self, timeout_s: float) -> bool:
        try:
            await self._view.ready(min(timeout_s, max(0.0, self._until - time.monotonic())))
        finally:
            self._has_waited = True
        return True


def aged(plan: AnswerPlan, age_s: float) -> AnswerPlan | int:
    """Mark an answer that was built from data of this age as stale. Return SERVFAIL in place of a stale NXDOMAIN."""
    if not age_s:
        return plan
    if plan.rcode == NXDOMAIN:
        return SERVFAIL
    return plan._replace(edns_option=stale_answer_option(f"last known {age_s:.0f} s ago"))


def plan_all(
    lookup: Lookup, qtype: int, sites: Sequence[SiteInstances], config: DnsConfig, soa: bytes
) -> AnswerPlan | int:
    """Select the records of a service in all datacenters, which `sites` lists nearest first.

    The records stay in that order, and the priority of SRV records rises with it. The TXT records say which datacenters
    are current, last known and missing.
    """
    if qtype == TYPE_TXT:
        return plan_texts([site.condition for site in sites])
    plans = [(site, plan_service(lookup, qtype, site.instances, config, soa)) for site in sites]
    existing = [(site, plan) for site, plan in plans if plan.rcode == NOERROR]
    if not existing:
        return plan_nothing(NXDOMAIN, soa) if all(site.is_current for site in sites) else SERVFAIL
    # A reply has either addresses or one CNAME.
    used = [(site, plan) for site, plan in existing if plan.records and not plan.is_cname]
    if not used:
        site, plan = next((one for one in existing if one[1].records), existing[0])
        return aged(plan, site.age_s)
    return aged(_merged([plan for _, plan in used]), max(site.age_s for site, _ in used))


def _merged(plans: Sequence[AnswerPlan]) -> AnswerPlan:
    records: dict[bytes, Record] = {}
    groups: list[int] = []
    for plan in plans:
        before = len(records)
        for record in plan.records[: RECORDS_MAX - before]:
            if record.wire not in records:
                records[record.wire] = with_priority(record, len(groups) + 1) if record.target else record
        if len(records) > before:
            groups.append(len(records) - before)
    return AnswerPlan(
        records=list(records.values()), is_cacheable=True, groups=tuple(groups) if len(groups) > 1 else ()
    )
