"""Draws the plan of a run from its seed: the sites, the workloads and the events. The product is not consulted.

Each seed enables only a few kinds of fault and a few routes, so that those overlap often. Events come in *incidents*:
several events within seconds, which are aimed at one host, at its server or at the leader. Some seeds are *about
locks*: their faults are long, and are of the kinds that endanger a lock.
"""

import random
from collections.abc import Sequence
from dataclasses import dataclass, replace

#: The kinds of event that are not faults. Settings and readers apply from the start.
SETTING = "setting"
READER = "reader"
ACTION = "action"
EVERY_ROUTE = "every route"
#: The workloads and conditions that only some seeds have. They are events too, so that a failure can shed them.
OPTIONAL = ("semaphore", "large values", "busy writer", "lock at the other site", "small Raft log", "flaps")
#: An operator who destroys the sessions of a host that a fault has struck.
IMPATIENT_OPERATOR = "impatient operator"
#: A lock for which both clients contend. They outlive the loss of the servers.
FURTHER_LOCK = "further lock"
_FOR_LOCKS = ("semaphore", "lock at the other site", IMPATIENT_OPERATOR)


@dataclass(frozen=True)
class Event:
    kind: str
    #: The seed of its own choices.
    seed: int
    #: Seconds after the cluster has first worked.
    at_s: float = 0.0
    incident: int = 0
    number: int = 0


@dataclass(frozen=True)
class Plan:
    seed: int
    servers: int
    has_secondary: bool
    duration_s: float
    events: tuple[Event, ...]
    #: The shortest duration of a fault. With a long one, the faults of an incident overlap.
    fault_s_min: float = 2.0
    is_about_locks: bool = False
    #: A regular expression for violations that are only counted, so that a known bug hides no others.
    known: str = ""

    def only(self, numbers: Sequence[int] | None) -> Plan:
        return self if numbers is None else replace(self, events=tuple(e for e in self.events if e.number in numbers))


def draw(seed: int, faults: Sequence[str], faults_for_locks: Sequence[str]) -> Plan:
    """Return the plan of a seed. A kind that is repeated in `faults` is enabled more often."""
    rng = random.Random(seed)
    duration_s = rng.choice((60, 120, 120))
    is_about_locks = rng.random() < 0.5
    if is_about_locks:
        enabled = rng.sample(faults_for_locks, rng.randint(2, 3)) + rng.sample(faults, rng.choice((0, 0, 1)))
        kinds = [SETTING] * rng.choice((0, 0, 4, 30)) + [name for name in _FOR_LOCKS if rng.random() < 0.7]
        kinds += [FURTHER_LOCK] * 4
    else:
        enabled = rng.sample(faults, rng.randint(1, 4))
        kinds = [SETTING] * rng.choice((0, 4, 12, 30)) + [READER] * rng.choice((0, 2, 5, 8))
        kinds += [name for name in (*OPTIONAL, IMPATIENT_OPERATOR) if rng.random() < 0.4]
    events = [Event(kind, rng.getrandbits(32)) for kind in kinds]
    timed = []
    action_share = rng.choice((0.0, 0.0, 0.2) if is_about_locks else (0.0, 0.3, 0.3, 0.5))
    incidents = duration_s // rng.choice((20, 30) if is_about_locks else (12, 24))
    for incident in range(incidents):
        # A lost lock needs time to get its next holder, so the incidents of a seed about locks are spread out.
        at_s = (duration_s - 15) * ((incident + rng.random()) / incidents if is_about_locks else rng.random())
        for _ in range(rng.choice((1, 1, 2, 3)) if is_about_locks else rng.randint(1, 5)):
            kind = ACTION if rng.random() < action_share else rng.choice(enabled)
            timed.append(Event(kind, rng.getrandbits(32), at_s, incident + 1))
            at_s = min(at_s + 25 ** rng.uniform(-0.5, 1), duration_s)
    for _ in range(0 if is_about_locks else duration_s // rng.choice((3, 12))):
        timed.append(Event(ACTION, rng.getrandbits(32), rng.uniform(0, duration_s)))
    events += sorted(timed, key=lambda event: event.at_s)
    numbered = tuple(replace(event, number=number) for number, event in enumerate(events, 1))
    servers = rng.choice((1, 3, 3, 3, 3, 3, 3, 3, 3, 4))
    fault_s_min = rng.choice((8, 25, 25) if is_about_locks else (0.5, 2, 8, 25))
    return Plan(seed, servers, rng.random() < 0.35, duration_s, numbered, fault_s_min, is_about_locks)


def every_route() -> Plan:
    """Return a plan without faults, in which every route must succeed."""
    return Plan(0, 3, True, 600, (Event(EVERY_ROUTE, 0, number=1),))
