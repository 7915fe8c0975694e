"""The stored permissions of the ACL tokens that are used on this host. A token itself is stored only as a hash.

A record exists only while its token is watched, so that a revocation always reaches it.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from itertools import islice

from rostra.agent.cluster.token_watches import TokenState, TokenWatches
from rostra.agent.offline.outage import AgeLimit, Outage
from rostra.agent.offline.record import Record, RecordKey, hash_token
from rostra.agent.offline.state_file import StateFile

TOKEN_KIND = "token"  # noqa: S105
#: The limit on the tokens of this agent and its registrations.
REGISTERED_MAX = 1024
#: The limit on other tokens that were presented to this agent's own endpoints.
RECENT_MAX = 64


def _key(token: str) -> RecordKey:
    return RecordKey(TOKEN_KIND, b"", hash_token(token))


class StoredTokens:
    """Implements `TokenStore`."""

    def __init__(
        self, file: StateFile, watches: TokenWatches, outage: Outage, limit: AgeLimit, *, has_acls: bool
    ) -> None:
        self.has_acls = has_acls
        self._file = file
        self._watches = watches
        self._outage = outage
        self._limit = limit
        self._registered: set[str] = set()
        self._recent: dict[str, None] = {}  # least recently used first
        self._unfollow: dict[str, Callable[[], None]] = {}

    @property
    def is_offline(self) -> bool:
        return self._outage.is_offline

    def recall(self, token: str) -> TokenState | None:
        record = self._file.records.get(_key(token))
        if record is None or not self.has_acls:
            return None
        rules, exists = record.rows[""]
        state = TokenState.from_rules(rules)._replace(exists=exists)
        is_usable = self._outage.age_s(record) <= self._limit.seconds and not self._has_expired(state.expires_ms)
        return state if is_usable or not exists else None

    def is_refused(self, token: str) -> bool:
        """Return whether the token is known to be deleted or expired."""
        record = self._file.records.get(_key(token))
        if record is None:
            return False
        rules, exists = record.rows[""]
        return not exists or self._has_expired(rules["expires_ms"])

    def _has_expired(self, expires_ms: int) -> bool:
        return 0 < expires_ms <= self._outage.now() * 1000

    def put(self, token: str, state: TokenState) -> bool:
        key = _key(token)
        previous = self._file.records.get(key)
        if previous is None and token not in self._unfollow:
            return False
        row = state.to_rules(), state.exists
        now = self._outage.now()
        if previous is None or previous.rows[""] != row:
            self._file.put(key, Record({"": row}, now, now), is_restrictive=True)
        return True

    async def commit(self) -> None:
        await self._file.commit()

    def note_use(self, token: str) -> None:
        self._recent.pop(token, None)
        self._recent[token] = None
        self._follow(token)
        if len(self._recent) > RECENT_MAX:
            oldest = next(iter(self._recent))
            del self._recent[oldest]
            if oldest not in self._registered:
                self._forget(oldest)

    def set_registered(self, tokens: Iterable[str]) -> None:
        """Store the permissions of these tokens, whether or not they are presented. The first have priority."""
        if self.has_acls:
            self._registered = set(islice(dict.fromkeys(tokens), REGISTERED_MAX))
            for token in self._registered:
                self._follow(token)

    def maintain(self) -> None:
        """Update the records' times, and remove those that are not watched. Call this only with a leader."""
        for token in self._unfollow.keys() - self._registered:
            if token not in self._recent or self.is_refused(token):
                self._recent.pop(token, None)
                self._forget(token)
        records = self._file.records
        watched = {_key(token): token for token in self._unfollow}
        for key in records.keys() - watched.keys():
            if key.kind == TOKEN_KIND:
                self._file.remove(key)
        for key, token in watched.items():
            if state := self._watches.confirmed_state(token):
                if key not in records:  # another part was watching it already
                    self.put(token, state)
                records[key].confirmed_at = self._outage.now()

    def _follow(self, token: str) -> None:
        if token not in self._unfollow:
            self._unfollow[token] = self._watches.follow(token, lambda state: None, of_proxy=True)

    def _forget(self, token: str) -> None:
        self._unfollow.pop(token)()
        self._file.remove(_key(token))
