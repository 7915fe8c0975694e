"""The catalog data that a resolver watches, and the cached answers that depend on it."""

from collections.abc import Callable, Sequence
from typing import NamedTuple, cast

from msgspec import Struct, field

from rostra.dns.answer import (
    AnswerPlan,
)
from rostra.dns.datacenters import Patience
from rostra.dns.name import Kind
from rostra.dns.source import (
    Instance,
    LiveRows,
    Loading,
    ServiceView,
    Source,
)

#: Identifies a live view in one datacenter's source: a service, a mesh destination, or one of the lists below.
WatchKey = tuple[Kind, str, Source]
ADDRESSES = Kind.ADDRESS
QUERIES = Kind.QUERY
NODES = Kind.NODE
NAMES = Kind.EMPTY


class Wait(NamedTuple):
    """A result of `resolve`: the catalog data for the answer is still loading. Await `view.ready()` and resolve
    again.
    """

    view: Loading


class Watched(Struct, eq=False):
    """A watched set of catalog data, and the keys of the cached answers to invalidate when that data changes."""

    view: LiveRows
    keys: set[AnswerKey] = field(default_factory=set)
    used: int = 0
    remove: Callable[[], None] = lambda: None
    patience: Patience | None = None
    changed_at: int = 0  # the value of `Watches.changes` after its latest change


class Planned(NamedTuple):
    """The rcode and records of an answer, and the watched catalog data from which they were built."""

    plan: AnswerPlan
    watched: tuple[Watched, ...] = ()


class AnswerKey(NamedTuple):
    """The key of a cached answer."""

    name: bytes
    qtype: int
    room: int
    answers_max: int


class Watches:
    """The watches of one resolver. It calls `invalidate` with the key of each cached answer whose data has changed."""

    def __init__(self, invalidate: Callable[[AnswerKey], None], watched_max: int) -> None:
        self.by_key: dict[WatchKey, Watched] = {}
        self.now = 0  # the resolver's count of ticks
        self.changes = 0
        self._invalidate = invalidate
        self._watched_max = watched_max

    def watch(self, key: WatchKey) -> Watched | Wait | None:
        """Watch the catalog data for `key` and return it, or a `Wait` while it loads. Return None for an unknown
        service.
        """
        watched = self.by_key.pop(key, None)
        if watched is None:
            view = self._view(key)
            if view is None:
                return None
            if len(self.by_key) >= self._watched_max:
                # Several at once, because finding them takes a millisecond.
                by_use = sorted(self.by_key.items(), key=lambda item: item[1].used)
                for oldest in by_use[: 1 + self._watched_max // 64]:
                    self.unwatch(*oldest)
            watched = Watched(view)
            watched.remove = view.on_change(lambda: self.changed(watched))
        self.by_key[key] = watched  # last, so that the next watch of the same answer does not evict it
        watched.used = self.now
        return watched if watched.view.is_ready else Wait(watched.view)

    def instances(self, key: WatchKey, watched: Watched | None) -> Sequence[Instance]:
        if watched is None:
            return ()
        instances = cast(ServiceView, watched.view).instances()
        if not instances and self._view(key) is None and self.by_key.get(key) is watched:
            self.unwatch(key, watched)  # deregistered: the watch of all service names will notice its return
        return instances

    def changed(self, watched: Watched) -> None:
        self.changes = watched.changed_at = self.changes + 1
        for key in list(watched.keys):
            self._invalidate(key)

    def unwatch(self, key: WatchKey, watched: Watched) -> None:
        watched.remove()
        self.changed(watched)
        del self.by_key[key]

    def unwatch_idle(self, idle_ticks: int) -> None:
        """Stop watching the data that no query has used for `idle_ticks`, unless it is last known data."""
        for watched_key, watched in list(self.by_key.items()):
            is_last_known = watched.view.is_ready and watched.view.age_s
            if self.now - watched.used > idle_ticks and not is_last_known:
                self.unwatch(watched_key, watched)

    def close(self) -> None:
        for key, watched in list(self.by_key.items()):
            self.unwatch(key, watched)

    def _view(self, key: WatchKey) -> LiveRows | None:
        kind, name, source = key
        if kind is Kind.SERVICE:
            return source.service(name)
        if kind is Kind.CONNECT:
            return source.connect(name)
        if kind is Kind.INGRESS:
            return source.ingress(name)
        if kind is NAMES:
            return source.names
        if kind is NODES:
            return source.nodes
        return source.queries if kind is QUERIES else source.addresses
