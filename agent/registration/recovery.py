"""Keep the failures from an outage of the servers out of the catalog until they are confirmed.

An application may fail its check only because it cannot reach the registry. Other hosts have kept calling it, and would
stop just as it recovers. Such a failure is *in doubt* until the check fails again after the servers' return.
"""

import math
from time import monotonic
from typing import Protocol

from rostra.agent.checks.check import PASSING
from rostra.agent.cluster.contact import Contact
from rostra.agent.registration.inventory import Inventory
from rostra.agent.registration.registered import LocalCheck

#: The time that applications get to notice the servers' return, before their probes run again.
NOTICE_S = 2.0
#: The longest wait for the next update of a TTL check.
UPDATE_MAX_S = 30.0
#: The most time that any check is given to recover.
RECOVERY_MAX_S = 300.0


class Host(Protocol):
    node: str
    has_acls: bool
    inventory: Inventory
    contact: Contact


class Recovery:
    """Follows the outages of the servers. Call `due_probes` about once a second."""

    def __init__(self, host: Host) -> None:
        self._host = host
        self._returned_at = -math.inf  # monotonic; infinite during an outage
        self._are_probes_due = False

    def note_failure(self, check: LocalCheck) -> None:
        self._since_return_s()
        check.failed_at = monotonic()

    def due_probes(self) -> list[LocalCheck]:
        """Return the checks to run again, once after each outage."""
        if self._since_return_s() < NOTICE_S or not self._are_probes_due:
            return []
        self._are_probes_due = False
        return [check for check in self._host.inventory.checks.values() if check.task and self.is_in_doubt(check)]

    def is_in_doubt(self, check: LocalCheck) -> bool:
        """Return whether a check is not passing, and an outage may be the only reason."""
        if check.row.status == PASSING:
            return False
        if min(self._since_return_s(), self._host.contact.since_outage_s()) >= RECOVERY_MAX_S:
            return False
        causes = self._causes(check)
        return bool(causes) and all(map(self._awaits_result, causes))

    def _causes(self, check: LocalCheck) -> list[LocalCheck]:
        """Return the failing checks that a local alias or a proxy mirrors, also indirectly, or else the check."""
        inventory = self._host.inventory
        causes = []
        pending = [check]
        visited = set[str]()
        while pending:
            one = pending.pop()
            target = one.follows or one.alias_target(self._host.node)
            if target is None or (target and target not in inventory.services):
                causes.append(one)
                continue
            for service_id in {"", target} - visited:
                visited.add(service_id)
                pending += [other for other in inventory.checks_of(service_id) if other.row.status != PASSING]
        return causes

    def _awaits_result(self, check: LocalCheck) -> bool:
        if check.is_unconfirmed:  # the catalog's status is from before the reboot
            return False
        ttl = check.ttl
        if ttl is None:
            return check.task is not None and check.failed_at < self._returned_at + NOTICE_S
        # With ACLs, the agent may have refused the check's updates.
        if ttl.has_expired and self._host.has_acls and self._host.contact.since_outage_s() < ttl.ttl_s:
            return True
        return check.failed_at < self._returned_at and self._since_return_s() < min(ttl.ttl_s, UPDATE_MAX_S)

    def _since_return_s(self) -> float:
        """Notice the start or end of an outage. Return the time since its end, which is negative while it lasts."""
        if self._host.contact.is_cut_off:
            self._returned_at = math.inf
            self._are_probes_due = True
        elif self._returned_at == math.inf:
            self._returned_at = monotonic()
        return monotonic() - self._returned_at
