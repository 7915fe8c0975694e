"""The state machine of one ADS stream: what Envoy has, what it should have, and what to send next. No I/O.

Updates are ordered make-before-break. Listeners and routes are sent only after Envoy has acknowledged their clusters,
which it does once the clusters have warmed up. A cluster is removed some time after the last route that used it.

If Envoy rejects a resource (NACK), it keeps the last good version. The rejected version is resent with backoff, because
the cause may be temporary, such as a port that is in use. Meanwhile, `fallback_search.py` sends *trials*: probes and
fallbacks, which do not replace the desired version. Times are monotonic seconds. See Envoy's "xDS REST and gRPC
protocol".
"""

import math
import re
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from itertools import count
from typing import NamedTuple

from rostra.agent.proxies.xds.shapes import (
    CLUSTERS,
    ENDPOINTS,
    EXTENSIONS,
    JWT_SUFFIX,
    KINDS,
    LISTENERS,
    ROUTES,
    SECRETS,
    Key,
)
from rostra.mesh.fields import Json
from rostra.wire.errors import BadRequest

#: The longest that a cluster which does not warm up may delay routes, and so denies.
WARMING_S = 5.0
#: The same limit for a route or listener that names a new cluster, and would fail every call without it.
NEW_CLUSTER_S = 25.0
#: How long an unused cluster is kept, because requests in flight may still be retried to it.
LINGER_S = 30.0
#: How long a postponed update waits. Meanwhile, busy connections move from a replaced listener to its successor.
POSTPONED_S = 1.0
AGAIN_S = 0.1
AGAIN_MAX_S = 5.0
NAMES_MAX = 65_536
UNANSWERED_MAX = 16_384
#: The limit on the unanswered versions of a listener or route. Without it, a deny would queue behind a burst of edits.
IN_FLIGHT_MAX = 2
REASON_CHARS_MAX = 500
#: The end of a fallback's version, by which an agent that has restarted recognizes it.
_FALLBACK_SUFFIX = "-fallback"
#: Wildcard subscriptions: Envoy gets all resources of these kinds, and requests the others by name.
_WHOLE = (CLUSTERS, LISTENERS)
#: Part of a type URL in every resource that enforces intentions.
_RBAC = b".rbac.v3."
#: The cause in a message that also quotes the whole resource.
_VIOLATION = re.compile(r"Proto constraint validation failed \((.*)\)")


class Encoded(NamedTuple):
    """A serialized xDS resource. For the flags, see `protos._payload`."""

    version: str
    data: bytes
    is_certificate: bool = False
    is_jwt_filter: bool = False
    is_validation_context: bool = False
    #: What `data` encodes, and why it cannot, if `data` is a version that Envoy rejects instead.
    body: Json = {}
    encoding_error: str = ""

    @property
    def is_fallback(self) -> bool:
        return self.version.endswith(_FALLBACK_SUFFIX)

    def as_fallback(self) -> Encoded:
        return self._replace(version=self.version + _FALLBACK_SUFFIX)

    @property
    def protections(self) -> str:
        """The `fallbacks.digest`. It is part of the version, which Envoy reports to an agent that has restarted."""
        return self.version.rpartition("|")[0]

    def protecting(self, digest: str) -> Encoded:
        return self._replace(version=f"{digest}|{self.version.rpartition('|')[2]}".removeprefix("|"))


_UNKNOWN = Encoded("", b"")


class Asked(NamedTuple):
    """A discovery request from Envoy.

    `names` has the new subscriptions on an incremental stream, and all subscriptions on a state-of-the-world stream.
    `has` maps the resources that Envoy received on an earlier stream to their versions.
    """

    kind: str
    nonce: str = ""
    error: str = ""
    names: tuple[str, ...] = ()
    dropped: tuple[str, ...] = ()
    has: Mapping[str, str] = {}


class Update(NamedTuple):
    """A discovery response."""

    kind: str
    nonce: str
    resources: dict[str, Encoded]
    removed: tuple[str, ...] = ()


class Refusal(NamedTuple):
    """Envoy's rejection (NACK) of a resource, with the time and backoff of its next retry."""

    reason: str
    again_at: float
    pause_s: float


class _Sent(NamedTuple):
    kind: str
    names: list[str]
    at: float
    resources: Mapping[str, Encoded]
    is_trial: bool = False
    is_override: bool = False


class Session:
    """The protocol state of one ADS stream.

    Pass the desired resources to `want`, and Envoy's requests to `receive`. Then `updates` yields the responses to
    send, and `due_at` returns the time at which `updates` must be called again.
    """

    def __init__(self, is_delta: bool, took_ms: Callable[[float], None] = lambda ms: None) -> None:
        self._is_delta = is_delta
        self._took_ms = took_ms
        self._wanted: dict[str, dict[str, Encoded]] = {kind: {} for kind in KINDS}
        self._asked: dict[str, set[str]] = {}
        self._sent: dict[str, dict[str, str]] = {kind: {} for kind in KINDS}  # versions; "" means resend
        self._changed: dict[str, set[str]] = {kind: set() for kind in KINDS}
        self._owed: set[str] = set()  # Envoy waits for a first response, even if empty
        self._unanswered: dict[str, _Sent] = {}
        self._going: dict[Key, float] = {}
        self._postponed: dict[Key, float] = {}
        self._warming: dict[str, float] = {}  # new clusters that Envoy has not answered, with their deadlines
        self._withheld: dict[str, float] = {}  # clusters, with the time since which they wait
        self._active: dict[Key, Encoded] = {}
        self._accepted: dict[Key, Encoded] = {}
        self._trial_answers: dict[Key, tuple[str, str]] = {}  # the last nonce, and its rejection
        self._suspects: set[Key] = set()
        self._nonces = count(1)
        self.refused: dict[Key, Refusal] = {}
        #: The name prefixes of proxies whose configuration is not known yet. Envoy keeps their resources.
        self.unknown: tuple[str, ...] = ("",)
        #: The name prefixes of draining proxies. A new listener with the address of one of theirs waits for it.
        self.draining: tuple[str, ...] = ()
        self._parked: set[str] = set()
        self._overrides: dict[Key, Encoded] = {}

    def want(self, changes: Mapping[Key, Encoded | None], now: float) -> None:
        """Set the desired content of each resource in `changes`. A value of None schedules the resource's removal."""
        for key, encoded in changes.items():
            self._postponed.pop(key, None)
            if encoded is None:
                self._leave(key, now)
            else:
                self._going.pop(key, None)
                self._wanted[key[0]][key[1]] = encoded
                self._changed[key[0]].add(key[1])
                self._note_wanted(key, encoded)

    def withhold(self, clusters: Iterable[str], now: float) -> None:
        """Set the clusters that must not be sent yet. Listeners and routes wait for them as if they were warming up."""
        for name in self._withheld:
            if (CLUSTERS, name) in self._going:  # otherwise it would be sent while it lingers
                self._wanted[CLUSTERS].pop(name, None)
        self._withheld = {name: self._withheld.get(name, now) for name in clusters}
        for name in self._withheld.keys() - self._sent[CLUSTERS].keys():
            self._warming[name] = self._withheld[name] + NEW_CLUSTER_S

    def wanted(self, key: Key) -> Encoded | None:
        return self._wanted[key[0]].get(key[1])

    def active(self, key: Key) -> Encoded | None:
        """Return the version that Envoy has, or None. Of a version from an earlier stream, only the name is known."""
        # Only on an incremental stream does Envoy say which resources it had before.
        return self._active.get(key, None if self._is_delta else _UNKNOWN)

    def accepted(self, key: Key) -> Encoded | None:
        """Return the last desired version that Envoy accepted, or None if it is unknown."""
        return self._accepted.get(key)

    def names_sent(self, kind: str) -> Collection[str] | None:
        """Return the resources that Envoy has been sent on any stream, or None before its first request of the kind."""
        return self._sent[kind].keys() if kind in self._asked else None

    def try_out(self, key: Key, trial: Encoded, now: float) -> Update:
        """Return the response that sends a trial. The desired version is still retried."""
        kind, name = key
        nonce = str(next(self._nonces))
        self._unanswered[nonce] = _Sent(kind, [], now, {name: trial}, is_trial=True)
        if kind == CLUSTERS:
            self._resend_endpoints(name)
        others = self._wanted[kind] if kind in _WHOLE and not self._is_delta else {}
        return Update(kind, nonce, others | {name: trial})

    def override(self, key: Key, encoded: Encoded) -> None:
        """Replace a route or extension whose desired content is still `unknown`, until that content is known."""
        self._overrides[key] = encoded

    def trial_answer(self, key: Key, nonce: str) -> str | None:
        """Return why Envoy rejected the trial that was sent with `nonce`, "" if it accepted it, or None if unknown."""
        answered, rejection = self._trial_answers.get(key, (None, ""))
        return rejection if answered == nonce else None

    def postpone(self, keys: Iterable[Key], now: float) -> None:
        """Delay the update of these resources, if Envoy has an earlier version. Their next change ends the delay."""
        self._postponed |= dict.fromkeys(keys, now + POSTPONED_S)

    def withdraw_all(self, now: float) -> None:
        """Remove every listener at once, and forget all desired resources."""
        for name in self._sent[LISTENERS]:
            self._leave((LISTENERS, name), now)
        self._wanted = {kind: {} for kind in KINDS}
        self._asked = {kind: names for kind, names in self._asked.items() if kind in (LISTENERS, ROUTES)}
        self._unanswered.clear()
        self.refused.clear()
        self.unknown = ()

    def routes_asked(self) -> set[str]:
        """Return the routes that Envoy's listeners use, including listeners that were removed and still drain."""
        return self._asked.get(ROUTES, set())

    def receive(self, asked: Asked, now: float) -> None:
        """Handle Envoy's ACK, NACK or change of subscriptions. Raises BadRequest if it subscribes to too many names."""
        kind = asked.kind
        if kind not in KINDS:
            return
        if kind not in self._asked:
            self._asked[kind] = set()
            self._sent[kind] = dict(asked.has)
            self._owed |= {kind} & {*_WHOLE}
            for name, version in asked.has.items():
                self._active[kind, name] = Encoded(version, b"")
                if name in self._wanted[kind]:
                    self._note_wanted((kind, name), self._wanted[kind][name])
            for name in asked.has.keys() - self._wanted[kind].keys():
                self._leave((kind, name), now)
        elif asked.nonce in self._unanswered:
            self._answered(asked, now)
        names = self._asked[kind]
        new, gone = (asked.names, asked.dropped) if self._is_delta else ({*asked.names} - names, names - {*asked.names})
        names.difference_update(gone)
        names.update(new)
        for name in {*gone} - names:
            self._active.pop((kind, name), None)
        for name in {*gone, *new} - asked.has.keys():
            self._again(kind, name)
            self.refused.pop((kind, name), None)
        self._changed[kind].update(new)
        if max(len(names), len(self._changed[kind])) > NAMES_MAX:
            raise BadRequest(f"it asks for more than {NAMES_MAX} {kind}")

    def updates(self, now: float) -> Iterator[Update]:
        """Yield the responses to send now, in order. Raises BadRequest if too many are unacknowledged."""
        if len(self._unanswered) > UNANSWERED_MAX:
            raise BadRequest(f"{UNANSWERED_MAX} updates were not answered")
        for key, refusal in self.refused.items():
            if refusal.again_at <= now:
                self.refused[key] = refusal._replace(again_at=math.inf)
                self._again(*key)
        self._postponed = {key: until for key, until in self._postponed.items() if until > now}
        self._warming = {name: until for name, until in self._warming.items() if until > now}
        while self._overrides:
            yield self._overriding(*self._overrides.popitem(), now)
        for kind in KINDS if "" not in self.unknown else ():
            if kind in (LISTENERS, ROUTES) and now < self._warm_at():
                return
            if kind in self._asked:
                yield from self._of_kind(kind, now)

    def due_at(self, now: float) -> float:
        times = [self._warm_at(), *self._going.values(), *(one.again_at for one in self.refused.values())]
        times += self._postponed.values()
        times += self._warming.values()
        return min((at for at in times if at > now), default=math.inf)

    def sent_as(self, nonce: str) -> _Sent | None:
        """Return the update that was sent with `nonce`, or None once Envoy has answered it."""
        return self._unanswered.get(nonce)

    def answer_to(self, key: Key) -> str | None:
        """Return why Envoy rejected the desired version of a resource, "" if it accepted it, or None if unknown."""
        kind, name = key
        if name not in self._wanted[kind] or self._sent[kind].get(name) != self._wanted[kind][name].version:
            return None
        if any(one.kind == kind and name in one.names for one in self._unanswered.values()):
            return None
        return self.refused[key].reason if key in self.refused else ""

    def has_all(self, *kinds: str) -> bool:
        """Return whether Envoy has acknowledged or rejected every update of these kinds."""
        is_busy = any(one.kind in kinds for one in self._unanswered.values())
        is_behind = any(self._changed[kind] for kind in kinds if kind in self._asked)
        return LISTENERS in self._asked and not (self._owed or is_busy or is_behind)

    @property
    def is_idle(self) -> bool:
        """True if Envoy has responded to every update, and only withheld clusters remain to be sent."""
        others = (kind for kind in KINDS if kind != CLUSTERS)
        return self.has_all(*others) and not self._unanswered and self._changed[CLUSTERS] <= self._withheld.keys()

    def _overriding(self, key: Key, encoded: Encoded, now: float) -> Update:
        kind, name = key
        nonce = str(next(self._nonces))
        self._unanswered[nonce] = _Sent(kind, [], now, {name: encoded}, is_override=True)
        self._again(*key)
        return Update(kind, nonce, {name: encoded})

    def _leave(self, key: Key, now: float) -> None:
        self._going[key] = now if key[0] == LISTENERS else now + LINGER_S
        self.refused.pop(key, None)

    def _again(self, kind: str, name: str) -> None:
        if name in self._sent[kind]:
            self._sent[kind][name] = ""
            self._changed[kind].add(name)

    def _warm_at(self) -> float:
        sent = (one.at for one in self._unanswered.values() if one.kind == CLUSTERS)
        return min((*sent, *self._withheld.values()), default=-math.inf) + WARMING_S

    def _resend_endpoints(self, cluster: str) -> None:
        """A changed cluster starts without endpoints, and warms up only once they are resent."""
        self._again(ENDPOINTS, cluster)
        self._active.pop((ENDPOINTS, cluster), None)

    def _note_wanted(self, key: Key, wanted: Encoded) -> None:
        """Recognize the version that Envoy has from an earlier stream."""
        if key in self._active and self._active[key].version == wanted.version:
            self._accepted[key] = wanted

    def _note_active(self, sent: _Sent, asked: Asked) -> None:
        """Record what Envoy has after an update. Of a complete list, it rejects only the resources that it names."""
        error = asked.error
        if sent.is_override:
            self._active |= {(sent.kind, name): one for name, one in sent.resources.items() if not error}
            return
        is_list = sent.kind in _WHOLE and not self._is_delta and error.startswith("Error adding/updating")
        for name in sent.resources.keys() & self._wanted[sent.kind].keys():
            key = sent.kind, name
            is_accepted = not error or (is_list and name not in error)
            if is_accepted:
                self._active[key] = sent.resources[name]
            elif sent.kind == SECRETS and key in self._active and not sent.is_trial:
                # Envoy still serves the last version, but would build its next TLS context from the rejected one.
                self._active[key] = Encoded(_FALLBACK_SUFFIX * self._active[key].is_fallback, b"")
            if sent.is_trial:
                self._trial_answers[key] = asked.nonce, "" if is_accepted else _shortened(error)
            if is_accepted and sent.is_trial and sent.resources[name].is_validation_context:
                self._retry_certificates()
            if is_accepted and not sent.is_trial:
                self._accepted[key] = sent.resources[name]
            elif is_accepted and key not in self.refused:  # it has replaced a retry that succeeded meanwhile
                self._again(*key)

    def _retry_certificates(self) -> None:
        """Resend the rejected certificates now. Envoy rejects them too while it holds a rejected validation context."""
        for key, refusal in self.refused.items():
            if (wanted := self.wanted(key)) and wanted.is_certificate:
                self.refused[key] = refusal._replace(again_at=0.0)

    def _answered(self, asked: Asked, now: float) -> None:
        sent = self._unanswered.pop(asked.nonce)
        kind = sent.kind
        names = sent.names
        self._took_ms((now - sent.at) * 1000)
        self._note_active(sent, asked)
        if not self._is_delta:  # in state-of-the-world, Envoy may answer only the newest
            earlier = [n for n, one in self._unanswered.items() if one.kind == kind and int(n) < int(asked.nonce)]
            names = [*names, *(name for nonce in earlier for name in self._unanswered.pop(nonce).names)]
        blamed = ([name for name in names if name in asked.error] or names) if asked.error else []
        for name in names:
            key = kind, name
            if kind == CLUSTERS:
                self._warming.pop(name, None)
            if asked.error and self._is_delta and len(names) > 1:  # resend singly, so that one cannot block the rest
                self._suspects.add(key)
                self._again(*key)
            elif name in blamed and name in self._wanted[kind] and key not in self._going:
                pause_s = min(2 * self.refused[key].pause_s, AGAIN_MAX_S) if key in self.refused else AGAIN_S
                reason = self._wanted[kind][name].encoding_error or _shortened(asked.error)
                self.refused[key] = Refusal(reason, now + pause_s, pause_s)
            else:
                self.refused.pop(key, None)

    def _of_kind(self, kind: str, now: float) -> Iterator[Update]:
        wanted = self._wanted[kind]
        sent = self._sent[kind]
        asked = self._asked[kind]
        removed = self._removed(kind, now)
        if self._is_delta and kind == LISTENERS and (heirs := self._heirs(removed)):
            yield self._update(kind, heirs, now, removed)
        if self._is_delta and kind == LISTENERS:
            self._park()
        due = self._changed[kind] if kind in _WHOLE else self._changed[kind] & asked
        names = sorted(name for name in due if name in wanted and sent.get(name) != wanted[name].version)
        self._changed[kind] = {name for name in names if self._must_wait(kind, name, now)}
        if names and kind in (LISTENERS, ROUTES):
            in_flight = Counter(name for one in self._unanswered.values() if one.kind == kind for name in one.names)
            self._changed[kind] |= {name for name in names if in_flight[name] >= IN_FLIGHT_MAX}
        names = [name for name in names if name not in self._changed[kind]]
        alone = [n for n in names if self._is_delta and ((kind, n) in self._suspects or (kind, n) in self.refused)]
        self._suspects -= {(kind, name) for name in alone}
        together = sorted({*names} - {*alone})
        if self._is_delta and removed and kind not in self._owed:  # sent apart, so a NACK cannot undo it
            yield self._update(kind, [], now, removed)
            removed = ()
        if together or removed or kind in self._owed:
            self._owed.discard(kind)
            yield self._update(kind, together, now, removed)
        for name in alone:
            yield self._update(kind, [name], now)

    def _park(self) -> None:
        """Hold back the new listeners that Envoy would reject, because a draining proxy still has their address."""
        sent = self._sent[LISTENERS]
        held = {_address(name) for name in sent if name.startswith(self.draining)} if self.draining else ()
        due = self._changed[LISTENERS] | self._parked
        self._parked = {name for name in due if name not in sent and _address(name) in held}
        self._changed[LISTENERS] = due - self._parked

    def _heirs(self, removed: tuple[str, ...]) -> list[str]:
        """Return the parked or rejected listeners that have the address of a removed one.

        If one update has both, Envoy passes the listening socket on, and refuses no connection.
        """
        addresses = set(map(_address, removed))
        waiting = self._parked | {name for kind, name in self.refused if kind == LISTENERS}
        return sorted(name for name in waiting if name in self._wanted[LISTENERS] and _address(name) in addresses)

    def _must_wait(self, kind: str, name: str, now: float) -> bool:
        if kind == EXTENSIONS and name.endswith(JWT_SUFFIX) and now < self._warm_at():
            return True  # the filter fetches its keys at once, through a cluster
        if kind == CLUSTERS:
            return name in self._withheld
        if not self._sent[kind].get(name):
            return False
        data = self._wanted[kind][name].data
        is_protected = self._wanted[kind][name].protections == self._active.get((kind, name), _UNKNOWN).protections
        may_wait = kind in (LISTENERS, ROUTES) and _RBAC not in data and is_protected
        return (kind, name) in self._postponed or (may_wait and any(one.encode() in data for one in self._warming))

    def _removed(self, kind: str, now: float) -> tuple[str, ...]:
        """Forget the resources whose removal is due, and return the names that Envoy must be told to remove."""
        # After a NACK, Envoy keeps a previous route, which still needs its previous clusters.
        is_held = kind != LISTENERS and any(its in (LISTENERS, ROUTES) for its, _ in self.refused)
        last = now - (10 * LINGER_S if is_held else 0)
        told = []
        for name in [name for (its, name), at in self._going.items() if its == kind and at <= last]:
            if not name.startswith(self.unknown):
                del self._going[kind, name]
                self._wanted[kind].pop(name, None)
                for table in (self._active, self._accepted, self._trial_answers):
                    table.pop((kind, name), None)
                told += [name] if self._sent[kind].pop(name, None) is not None and kind in _WHOLE else []
        return tuple(told)

    def _update(self, kind: str, names: list[str], now: float, removed: tuple[str, ...] = ()) -> Update:
        wanted = self._wanted[kind]
        nonce = str(next(self._nonces))
        self._unanswered[nonce] = _Sent(kind, names, now, {name: wanted[name] for name in names})
        for name in names:
            if kind == CLUSTERS and name not in self._sent[kind]:
                self._warming[name] = now + NEW_CLUSTER_S
            self._sent[kind][name] = wanted[name].version
            if kind == CLUSTERS:
                self._resend_endpoints(name)
        shown = wanted if kind in _WHOLE and not self._is_delta else names
        return Update(kind, nonce, {name: wanted[name] for name in shown}, removed)


def _address(listener: str) -> str:
    """Return the address with which a listener's name ends."""
    return listener.split(":", 1)[-1]


def _shortened(reason: str) -> str:
    """Return a NACK's message, shortened and without private keys: Envoy may quote a whole resource in it."""
    if reason.endswith("...(truncated)"):  # the reason follows the quoted resource
        return "its message is truncated; Envoy's log has the reason, after the resource"
    if violation := _VIOLATION.search(reason):
        reason = violation[1].rpartition("caused by ")[2]
    line = "it quotes a key" if "PRIVATE KEY" in reason else " ".join(reason.split())
    half = REASON_CHARS_MAX // 2
    return line if len(line) <= 2 * half else f"{line[:half]} … {line[-half:]}"
