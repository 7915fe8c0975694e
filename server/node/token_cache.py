"""The tokens that a server has resolved, and a log of those that it has dropped since.

Whatever depends on a token's permissions, such as a watch or an agent's cached result, began with an entry here. So
after an ACL change, only the users of dropped entries need to look again. An evicted entry is logged like any other.
"""

from collections import OrderedDict, deque
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from itertools import islice, takewhile

from rostra.acl.policy_authorizer import PolicyAuthorizer
from rostra.server.state.access.acl import ANONYMOUS, ANONYMOUS_SECRET, ANY_TOKEN
from rostra.server.state.store import StoreLookups
from rostra.server.state.tables import Tables

#: The number of cached tokens. The limit protects memory, yet allows for a token per node of a large fleet.
KNOWN_MAX = 32_768
#: The length of the log. A change of more cached tokens, or of more ACL objects, counts as a change of all.
DROPPED_MAX = 4096
#: The number of agents that are remembered for one token.
AGENTS_MAX = 65_536


@dataclass(slots=True, eq=False, repr=False)
class Resolved:
    secret: str
    accessor: str
    expires_ms: int
    can: PolicyAuthorizer
    subject: str
    changed_index: int  # see `authorizers._changed_index`
    agents: set[str] = field(default_factory=set)  # the key hashes of the nodes that may have cached something for it


class TokenCache:
    """Resolved tokens by their secrets. `store()` returns the current state."""

    def __init__(self, store: Callable[[], StoreLookups]) -> None:
        self._store = store
        self._tables: Tables | None = None
        self._acl_changes = 0  # the changes of `_tables` that are accounted for
        self._emptied_index = 0  # the state's index during the last large change of ACLs
        self._known: OrderedDict[str, Resolved] = OrderedDict()
        #: Like `get`, but only for a token that has just been resolved.
        self.peek = self._known.get
        self._secrets: dict[str, tuple[str, ...]] = {}  # by AccessorID
        self._dropped: deque[tuple[int, str, set[str]]] = deque()  # (index, secret, agents), oldest first
        self._complete_since = 0  # the log has all entries above this index
        self._reported_index = 0  # the state's index at the last `dropped_since`

    def get(self, secret: str) -> Resolved | None:
        self._catch_up()
        return self._known.get(secret)

    def add(self, token: Resolved) -> None:
        """Store a token for which `get` has just returned None."""
        if len(self._known) >= KNOWN_MAX:
            self._drop([next(iter(self._known.values())).accessor])
        self._known[token.secret] = token
        self._secrets[token.accessor] = ("", ANONYMOUS_SECRET) if token.accessor == ANONYMOUS else (token.secret,)

    def note_agent(self, secret: str, agent: str) -> None:
        """Record that an agent may cache something for a token that has just been resolved."""
        if (token := self._known.get(secret)) is not None:
            token.agents.add(agent)
            if len(token.agents) > AGENTS_MAX:
                self._drop([token.accessor])

    def drop_expired(self, now_ms: int) -> None:
        """Drop the tokens that have expired, but that the leader has not deleted yet."""
        self._catch_up()
        ends = self._store().tables.ends
        expired = ends.bisect_left((now_ms + 1, ""))
        if expired > DROPPED_MAX:
            self._drop_all()
        else:
            self._drop(accessor for _, accessor in ends.islice(0, expired))

    def dropped_since(self, index: int, agent: str | None = None) -> set[str] | None:
        """Return the secrets of the tokens that may have changed, or None if any token may have.

        `index` is the state's index at an earlier call. With `agent`, return only tokens that this agent has used.
        """
        self.mark()
        if index < self._complete_since:
            return None
        later = takewhile(lambda entry: entry[0] > index, reversed(self._dropped))
        return {secret for _, secret, agents in later if agent is None or agent in agents}

    def mark(self) -> None:
        """Allow the state's current index as the argument of a later `dropped_since`."""
        self._catch_up()
        self._reported_index = self._store().index

    def _catch_up(self) -> None:
        store = self._store()
        if not store.try_read(self._drop_changed) and self._emptied_index != store.index:
            self._emptied_index = store.index
            self._drop_all()  # the list of changes cannot be read, and may have any token

    def _drop_changed(self, tables: Tables) -> bool:
        missed = tables.acl_changes - self._acl_changes
        if tables is not self._tables or missed > len(tables.acl_changed):
            self._drop_all()
        elif missed:
            self._drop_dependents(tables, set(islice(reversed(tables.acl_changed), missed)))
        self._tables = tables
        self._acl_changes = tables.acl_changes
        return True

    def _drop_dependents(self, tables: Tables, changed: set[str]) -> None:
        """Drop the tokens that depend on these IDs. If a link was removed, its token or role is among the IDs."""
        linked = (role for one in changed for role in tables.roles_linked_to.get(one, ()))
        if len(changed) > DROPPED_MAX or len(roles := list(islice(linked, DROPPED_MAX))) == DROPPED_MAX:
            self._drop_all()
            return
        accessors = self._secrets.keys() & changed
        for one in changed.union(roles):
            accessors |= self._secrets.keys() & tables.tokens_linked_to.get(one, {}).keys()
        if ANY_TOKEN in changed or len(accessors) > DROPPED_MAX:
            self._drop_all()
        else:
            self._drop(accessors)

    def _drop(self, accessors: Iterable[str]) -> None:
        for accessor in accessors:
            for secret in self._secrets.pop(accessor, ()):
                if (token := self._known.pop(secret, None)) is not None:
                    self._dropped.append((self._unreported_index(), secret, token.agents))
        while len(self._dropped) > DROPPED_MAX:
            self._complete_since = self._dropped.popleft()[0]

    def _drop_all(self) -> None:
        self._known.clear()
        self._secrets.clear()
        self._dropped.clear()
        self._complete_since = self._unreported_index()

    def _unreported_index(self) -> int:
        """Return the index of a new log entry. An eviction or an expiry does not advance the state's index."""
        return max(self._store().index, self._reported_index + 1)
