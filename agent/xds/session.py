"""One ADS stream, without IO: what Envoy has, what it should have, and what is sent next. Times are monotonic seconds.

Make before break: listeners and routes wait until Envoy has acknowledged their clusters, which it does once they are
warm. A cluster goes some time after the last route to it. Envoy keeps the last good version of what it refuses, and is
offered the new one again and again: a port may be free by then. The protocol is Envoy's "xDS REST and gRPC protocol".
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Mapping
from itertools import count
from typing import NamedTuple

from rostra.agent.xds.shapes import CLUSTERS, ENDPOINTS, KINDS, LISTENERS, ROUTES, Key
from rostra.wire.errors import BadRequest

#: A cluster that does not get warm holds up routes, and so denies, for no longer.
WARMING_S = 5.0
#: Requests under way may still be repeated to a cluster that no route names.
LINGER_S = 30.0
AGAIN_S, AGAIN_MAX_S = 0.1, 5.0
NAMES_MAX, UNANSWERED_MAX, REASON_CHARS_MAX = 65_536, 16_384, 500
#: Envoy gets all of these. It asks for the others by name.
_WHOLE = (CLUSTERS, LISTENERS)


class Encoded(NamedTuple):
    """`is_certificate`: a secret with a private key; see `protos.response`."""

    version: str
    data: bytes
    is_certificate: bool = False


class Asked(NamedTuple):
    """One request. `names`: the new ones in an incremental stream, else all. `has`: versions of an earlier stream."""

    kind: str
    nonce: str = ""
    error: str = ""
    names: tuple[str, ...] = ()
    dropped: tuple[str, ...] = ()
    has: Mapping[str, str] = {}


class Update(NamedTuple):
    """One response."""

    kind: str
    nonce: str
    resources: dict[str, Encoded]
    removed: tuple[str, ...] = ()


class Refusal(NamedTuple):
    reason: str
    again_at: float
    pause_s: float


class _Sent(NamedTuple):
    kind: str
    names: list[str]
    at: float


class Session:
    """`want` and `hear` change it; then `updates` says what to send, and `due_at` when to ask again."""

    def __init__(self, is_delta: bool, took_ms: Callable[[float], None] = lambda ms: None) -> None:
        self._is_delta, self._took_ms = is_delta, took_ms
        self._wanted: dict[str, dict[str, Encoded]] = {kind: {} for kind in KINDS}
        self._asked: dict[str, set[str]] = {}
        self._sent: dict[str, dict[str, str]] = {kind: {} for kind in KINDS}  # versions; "": it is sent again
        self._changed: dict[str, set[str]] = {kind: set() for kind in KINDS}
        self._owed: set[str] = set()  # Envoy waits for a first answer, be it empty
        self._unanswered: dict[str, _Sent] = {}
        self._going: dict[Key, float] = {}
        self._suspects: set[Key] = set()
        self._nonces = count(1)
        self.refused: dict[Key, Refusal] = {}
        #: The scopes of proxies of which nothing is known yet. Envoy keeps what it has of them.
        self.unknown: tuple[str, ...] = ("",)

    def want(self, changes: Mapping[Key, Encoded | None], now: float) -> None:
        """None: that resource is to go."""
        for key, encoded in changes.items():
            if encoded is None:
                self._leave(key, now)
            else:
                self._going.pop(key, None)
                self._wanted[key[0]][key[1]] = encoded
                self._changed[key[0]].add(key[1])

    def withdraw_all(self, now: float) -> None:
        """Remove every listener at once, and send nothing more of what was wanted so far."""
        for name in self._sent[LISTENERS]:
            self._leave((LISTENERS, name), now)
        self._wanted = {kind: {} for kind in KINDS}
        self._asked = {kind: names for kind, names in self._asked.items() if kind in (LISTENERS, ROUTES)}
        self._unanswered.clear()
        self.refused.clear()
        self.unknown = ()

    def routes_asked(self) -> set[str]:
        """The routes that Envoy's listeners use, including listeners that were removed and still drain."""
        return self._asked.get(ROUTES, set())

    def hear(self, asked: Asked, now: float) -> None:
        """Raises BadRequest where it asks for too much."""
        kind = asked.kind
        if kind not in KINDS:
            return
        if kind not in self._asked:
            self._asked[kind], self._sent[kind] = set(), dict(asked.has)
            self._owed |= {kind} & {*_WHOLE}
            for name in asked.has.keys() - self._wanted[kind].keys():
                self._leave((kind, name), now)
        elif asked.nonce in self._unanswered:
            self._answered(asked, now)
        names = self._asked[kind]
        new, gone = (asked.names, asked.dropped) if self._is_delta else ({*asked.names} - names, names - {*asked.names})
        names.difference_update(gone)
        names.update(new)
        for name in {*gone, *new} - asked.has.keys():
            self._again(kind, name)
            self.refused.pop((kind, name), None)
        self._changed[kind].update(new)
        if max(len(names), len(self._changed[kind])) > NAMES_MAX:
            raise BadRequest(f"it asks for more than {NAMES_MAX} {kind}")

    def updates(self, now: float) -> Iterator[Update]:
        """In the order in which they have to be sent. Raises BadRequest where Envoy answers none."""
        if len(self._unanswered) > UNANSWERED_MAX:
            raise BadRequest(f"{UNANSWERED_MAX} updates were not answered")
        for key, refusal in self.refused.items():
            if refusal.again_at <= now:
                self.refused[key] = refusal._replace(again_at=math.inf)
                self._again(*key)
        for kind in KINDS if "" not in self.unknown else ():
            if kind in (LISTENERS, ROUTES) and now < self._warm_at():
                return
            if kind in self._asked:
                yield from self._of_kind(kind, now)

    def due_at(self, now: float) -> float:
        times = [self._warm_at(), *self._going.values(), *(one.again_at for one in self.refused.values())]
        return min((at for at in times if at > now), default=math.inf)

    def sent_as(self, nonce: str) -> _Sent | None:
        """Until Envoy has answered it."""
        return self._unanswered.get(nonce)

    def has_all(self, *kinds: str) -> bool:
        """Whether Envoy has answered all that it is to get of these kinds."""
        is_busy = any(one.kind in kinds for one in self._unanswered.values())
        is_behind = any(self._changed[kind] for kind in kinds if kind in self._asked)
        return LISTENERS in self._asked and not (self._owed or is_busy or is_behind)

    def _leave(self, key: Key, now: float) -> None:
        self._going[key] = now if key[0] == LISTENERS else now + LINGER_S
        self.refused.pop(key, None)

    def _again(self, kind: str, name: str) -> None:
        if name in self._sent[kind]:
            self._sent[kind][name] = ""
            self._changed[kind].add(name)

    def _warm_at(self) -> float:
        return min((one.at for one in self._unanswered.values() if one.kind == CLUSTERS), default=-math.inf) + WARMING_S

    def _answered(self, asked: Asked, now: float) -> None:
        kind, names, sent_at = self._unanswered.pop(asked.nonce)
        self._took_ms((now - sent_at) * 1000)
        if not self._is_delta:  # there, Envoy may answer only the newest of several
            earlier = [n for n, one in self._unanswered.items() if one.kind == kind and int(n) < int(asked.nonce)]
            names = [*names, *(name for nonce in earlier for name in self._unanswered.pop(nonce).names)]
        blamed = ([name for name in names if name in asked.error] or names) if asked.error else []
        for name in names:
            key = kind, name
            if asked.error and self._is_delta and len(names) > 1:  # each goes alone, so that one cannot stop the others
                self._suspects.add(key)
                self._again(*key)
            elif name in blamed and name in self._wanted[kind] and key not in self._going:
                pause_s = min(2 * self.refused[key].pause_s, AGAIN_MAX_S) if key in self.refused else AGAIN_S
                self.refused[key] = Refusal(_shortened(asked.error), now + pause_s, pause_s)
            else:
                self.refused.pop(key, None)

    def _of_kind(self, kind: str, now: float) -> Iterator[Update]:
        wanted, sent, asked, removed = self._wanted[kind], self._sent[kind], self._asked[kind], self._removed(kind, now)
        due = self._changed[kind] if kind in _WHOLE else self._changed[kind] & asked
        names = sorted(name for name in due if name in wanted and sent.get(name) != wanted[name].version)
        self._changed[kind] = set()
        alone = [n for n in names if self._is_delta and ((kind, n) in self._suspects or (kind, n) in self.refused)]
        self._suspects -= {(kind, name) for name in alone}
        together = sorted({*names} - {*alone})
        if self._is_delta and removed and kind not in self._owed:  # a refusal of others must not undo it
            yield self._update(kind, [], now, removed)
            removed = ()
        if together or removed or kind in self._owed:
            self._owed.discard(kind)
            yield self._update(kind, together, now, removed)
        for name in alone:
            yield self._update(kind, [name], now)

    def _removed(self, kind: str, now: float) -> tuple[str, ...]:
        """Forgets those whose time has come; the names of which Envoy has to be told."""
        # Where Envoy has kept a former route, that needs its former clusters.
        is_held = kind != LISTENERS and any(its in (LISTENERS, ROUTES) for its, _ in self.refused)
        last = now - (10 * LINGER_S if is_held else 0)
        told = []
        for name in [name for (its, name), at in self._going.items() if its == kind and at <= last]:
            if not name.startswith(self.unknown):
                del self._going[kind, name]
                self._wanted[kind].pop(name, None)
                told += [name] if self._sent[kind].pop(name, None) is not None and kind in _WHOLE else []
        return tuple(told)

    def _update(self, kind: str, names: list[str], now: float, removed: tuple[str, ...] = ()) -> Update:
        wanted, nonce = self._wanted[kind], str(next(self._nonces))
        self._unanswered[nonce] = _Sent(kind, names, now)
        for name in names:
            self._sent[kind][name] = wanted[name].version
            if kind == CLUSTERS:  # a changed cluster gets warm only by its endpoints, changed or not
                self._again(ENDPOINTS, name)
        shown = wanted if kind in _WHOLE and not self._is_delta else names
        return Update(kind, nonce, {name: wanted[name] for name in shown}, removed)


def _shortened(reason: str) -> str:
    """Envoy may quote a whole resource, before its reason or behind it."""
    line, half = "it quotes a key" if "PRIVATE KEY" in reason else " ".join(reason.split()), REASON_CHARS_MAX // 2
    return line if len(line) <= 2 * half else f"{line[:half]} … {line[-half:]}"
