"""Draws the events of a round from a seed. The same seed and number always give the same round."""

import random
from dataclasses import dataclass

from tests.torture.events import KINDS
from tests.torture.events.operations import UPGRADE

#: The longest time between the starts of two events.
OFFSET_MAX_S = 12.0
#: How often an event hits the host of an earlier event of its round, if it can.
SAME_HOST_SHARE = 0.5


@dataclass(frozen=True)
class Event:
    kind: str
    role: str
    at_s: float = 0.0
    for_s: float = 0.0
    #: The seed of its own choices.
    seed: int = 0

    def __str__(self) -> str:
        return f"Event({self.kind!r}, {self.role!r}, at_s={self.at_s:g}, for_s={self.for_s:g}, seed={self.seed})"


def draw(seed: int, number: int, *, may_upgrade: bool = True) -> list[Event]:
    """Return two or three events of different kinds. Each begins before an earlier one is due to end."""
    rng = random.Random(f"{seed}/{number}")
    kinds = [kind for kind in KINDS.values() if may_upgrade or kind.name != UPGRADE]
    events: list[Event] = []
    for _ in range(rng.choice((2, 3))):
        (kind,) = rng.choices(kinds, [kind.weight for kind in kinds])
        kinds.remove(kind)
        if kind.name == UPGRADE:
            kinds = [other for other in kinds if other.suits_last_release]
        elif not kind.suits_last_release:
            kinds = [other for other in kinds if other.name != UPGRADE]
        shared_roles = [event.role for event in events if event.role in kind.roles]
        role = rng.choice(shared_roles if shared_roles and rng.random() < SAME_HOST_SHARE else kind.roles)
        at_s = 0.0
        if events:
            earlier = rng.choice(events)
            at_s = earlier.at_s + rng.uniform(0, min(earlier.for_s, OFFSET_MAX_S))
        events.append(Event(kind.name, role, round(at_s, 1), round(rng.uniform(*kind.lasts_s), 1), rng.getrandbits(16)))
    return sorted(events, key=lambda event: event.at_s)
