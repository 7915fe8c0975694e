"""The orders in which the records of one answer are sent, for round-robin. This module does no I/O."""

import math
from bisect import bisect_right
from collections.abc import Callable, Sequence
from itertools import accumulate, count, islice

from rostra.dns.answer import (
    AnswerPlan,
)
from rostra.dns.message import (
    Record,
    Sections,
    assemble,
)
from rostra.dns.watches import AnswerKey, Watched

#: `ROUND_BYTES_MAX` never reduces the number of orders below this.
ROTATIONS = 16
#: Limit of orders per record in a round, if weights differ.
_WEIGHED_MAX = 64
#: The memory limit for one plan's encoded orders.
ROUND_BYTES_MAX = 256 << 10
#: The overhead of each order.
_ORDER_BYTES = 200
#: The memory of a cached answer before any order is encoded, without its records.
ANSWER_BYTES = 1500
#: The memory of each of its records.
_RECORD_BYTES = 150


#: The bytes available for records, the maximum number of answers, and that maximum without `udp_answer_limit`.
Limits = tuple[int, int, int]


class Rotation:
    """The records of one answer, encoded in several orders for round-robin replies.

    The records are shuffled once per *round* of replies, and each reply of the round starts at a different record. So
    all records appear, and come first, equally often. `take` is the maximum number of records in a reply. `most` is
    what that maximum would be without `udp_answer_limit`.
    """

    __slots__ = (
        "_dealt",
        "_groups",
        "_next",
        "_round",
        "_shuffled",
        "_step",
        "_weighted",
        "_wheel",
        "fast_path_bytes",
        "fast_path_keys",
        "made",
        "most",
        "offset",
        "plan",
        "room",
        "size",
        "take",
        "wanted",
        "watched",
    )

    def __init__(self, plan: AnswerPlan, key: AnswerKey, limits: Limits, watched: tuple[Watched, ...]) -> None:
        self.plan = plan
        self.room, take, most = limits
        if plan.is_cname:
            self.take = 1
        elif plan.needs_all_records:
            self.take = len(plan.records)
        else:
            self.take = take
        self.most = min(len(plan.records), 1 if plan.is_cname else most)
        self.offset = 12 + len(key.name) + 4
        self.size = 0  # memory of the encoded orders
        self.fast_path_keys: list[bytes] = []
        self.fast_path_bytes = 0
        self.watched = watched
        self.made: list[tuple[Sections, bool]] = []
        self._next = 0
        self._shuffled: list[Record] = []
        self._dealt = 0  # orders encoded from this shuffle
        self._step = 1  # records that a reply holds
        self._wheel: _Wheel | None = None
        self._groups: list[list[Record]] = []
        weights = [1] * max(plan.groups) if plan.groups else [r.weight for r in plan.records]
        self._weighted = len(set(weights)) > 1
        self._round = len(weights)  # orders per round
        if self._weighted:
            self._round = max(self._round, min(sum(weights) // math.gcd(*weights), _WEIGHED_MAX * self._round))
        is_shuffled = len(plan.records) > 1 and not (plan.needs_all_records or plan.is_ordered)
        self.wanted = self._round if is_shuffled else 1

    @property
    def bytes_used(self) -> int:
        return ANSWER_BYTES + _RECORD_BYTES * len(self.plan.records) + self.size

    def draw(self, chance: Callable[[], float]) -> tuple[Sections, bool]:
        """Return the next reply's sections, and whether `udp_answer_limit` left records out. Encodes at most one new
        order.
        """
        made = self.made
        if len(made) < self.wanted:
            made.append(self._encode(chance))
            return made[-1]
        self._next = (self._next + 1) % len(made)
        return made[self._next]

    def renew(self) -> int:
        """Discard the encoded replies, so that later queries get the records in new orders. Return the bytes freed."""
        if self.wanted == 1:
            return 0
        freed, self.size = self.size, 0
        self.made = []
        if self._dealt >= self._round:  # otherwise continue the round, so that rare queries are balanced too
            self._shuffled = []
            self._groups = []
            self._wheel = None
            self._dealt = 0
        return freed

    def _encode(self, chance: Callable[[], float]) -> tuple[Sections, bool]:
        plan = self.plan
        order = self._order(chance)
        chosen = order[: self.take]
        room = self.room - len(plan.edns_option)
        sections = assemble(chosen, plan.authority, plan.additional, self.offset, room, plan.lead, plan.extras)
        if not self._dealt:
            self._step = max(sections.counts[0] - len(plan.lead), 1)
            self.wanted = min(self.wanted, max(ROTATIONS, ROUND_BYTES_MAX // (len(sections.tail) + _ORDER_BYTES)))
        self._dealt += 1
        self.size += len(sections.tail) + _ORDER_BYTES
        return sections, len(chosen) < self.most

    def _order(self, chance: Callable[[], float]) -> Sequence[Record]:
        records = self.plan.records
        if self.wanted == 1:
            return records
        if self.plan.groups:
            return self._order_in_groups(chance)
        if self._weighted:
            self._wheel = self._wheel or _Wheel(records, self._round, chance)
            return self._wheel.order(self._dealt, self._step, self.take)
        if not self._shuffled:
            self._shuffled = sorted(records, key=lambda _: chance())
        # Each reply continues where the last one ended. If a reply has already started there, start one further on.
        size = len(records)
        n = self._dealt % len(records)
        at = (n * self._step + n * math.gcd(size, self._step) // size) % size
        order = self._shuffled[at : at + self.take]
        return order + self._shuffled[: min(at, self.take - len(order))]

    def _order_in_groups(self, chance: Callable[[], float]) -> Sequence[Record]:
        """Return the groups of records in their own order, each shuffled once and rotated by one for each reply."""
        if not self._groups:
            records = iter(self.plan.records)
            self._groups = [sorted(islice(records, size), key=lambda _: chance()) for size in self.plan.groups]
        order: list[Record] = []
        for group in self._groups:
            at = self._dealt % len(group)
            order += group[at:] + group[:at]
        return order


class _Wheel:
    """A generator of record orders in which each record comes first in proportion to its weight.

    As on a roulette wheel, each record has an arc sized by its weight. Each order starts at a different point of the
    wheel.
    """

    def __init__(self, records: Sequence[Record], orders: int, chance: Callable[[], float]) -> None:
        # Weighted sampling without replacement (Efraimidis, Spirakis): the earlier, the likelier by weight.
        self._records = sorted(records, key=lambda r: -math.log(1 - chance()) / (r.weight or 1e-9))
        self._ends = list(accumulate(r.weight for r in self._records))
        self._orders = orders
        self._start = int(chance() * self._ends[-1])
        # A golden-ratio stride spreads even a partial round evenly.
        self._stride = next(n for n in count(round(orders * 0.618)) if math.gcd(n, orders) == 1)

    def order(self, number: int, spokes: int, take: int) -> list[Record]:
        """Return one ordering of the records for a weighted round-robin reply. `number` selects the ordering.

        The records are laid out as on a roulette wheel, each with an arc sized by its weight. `spokes` is how many
        evenly spaced points of the wheel are sampled. The records at those points come first, and other records follow.
        """
        whole = self._ends[-1]
        at = self._start + number * self._stride % self._orders * whole // self._orders
        hit = dict.fromkeys(bisect_right(self._ends, (at + n * whole // spokes) % whole) for n in range(spokes))
        others = self._records[:take]
        for index in sorted(hit, reverse=True):
            del others[index : index + 1]
        return [self._records[index] for index in hit] + others
