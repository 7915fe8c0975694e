"""The nodes that this server has refused for their feature level.

Such a node still responds to probes, but its checks and proxies get no updates. So each refusal goes to the leader,
which fails the node (`leader/node_health.py`), and a critical condition names the node while it keeps trying.
"""

from collections.abc import Callable, Mapping
from typing import NamedTuple

from rostra.runtime.caches.limited_map import LimitedMap
from rostra.runtime.observability import conditions
from rostra.server.state.engine.rows import MemberRow
from rostra.wire.feature_level import OLDEST_LEVEL, UPGRADE_REMEDY

PART = "refused nodes"
#: How long a refusal counts. A refused agent tries again every 5 s, or somewhat less often in a large cluster.
KEPT_S = 30.0
NODES_MAX = 4096
#: The number of nodes that the condition names, and of refusals in one report to the leader.
NAMED_MAX = 10
REPORTED_MAX = 256


class _Refusal(NamedTuple):
    outdated: str
    at_index: int  # of the state
    until: float


class RefusedNodes:
    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._by_name: LimitedMap[str, _Refusal] = LimitedMap(NODES_MAX)
        self._unreported: LimitedMap[tuple[str, str], str] = LimitedMap(NODES_MAX)

    def note(self, name: str, key_hash: str, outdated: str, index: int) -> None:
        """Record a refusal. TLS must have proved `key_hash`, which is "" for the agent of this host."""
        self._by_name[name] = _Refusal(outdated, index, self._clock() + KEPT_S)
        self._unreported[name, key_hash] = outdated

    def take_unreported(self) -> list[tuple[str, str, str]]:
        """Return (name, key hash, description) of refusals that the leader does not know yet."""
        count = min(len(self._unreported), REPORTED_MAX)
        taken = (self._unreported.popitem(last=False) for _ in range(count))
        return [(name, key_hash, outdated) for (name, key_hash), outdated in taken]

    def update_condition(self, members: Mapping[str, MemberRow]) -> None:
        """Name the nodes that were refused recently, and have not been admitted since."""
        if not self._by_name:
            return
        now = self._clock()
        for name, refusal in list(self._by_name.items()):
            member = members.get(name)
            if refusal.until <= now or (member is not None and _has_returned(member, refusal)):
                del self._by_name[name]
        if not self._by_name:
            conditions.clear(PART)
            return
        named = [self._by_name[name].outdated for name in sorted(self._by_name)[:NAMED_MAX]]
        problem = f"nodes below feature level {OLDEST_LEVEL} are refused ({len(self._by_name)}): {'; '.join(named)}"
        conditions.report(PART, problem, f"{UPGRADE_REMEDY}.", is_critical=True, for_s=KEPT_S)


def _has_returned(member: MemberRow, refusal: _Refusal) -> bool:
    return member.status == "alive" and member.modify_index > refusal.at_index
