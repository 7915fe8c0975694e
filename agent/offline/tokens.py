"""The stored permissions of the ACL tokens that are used on this host. A token itself is stored only as a hash.

A record exists only while its token is watched, so that a revocation always reaches it.
"""

import asyncio
import hashlib
import time
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass
from functools import cached_property
from itertools import islice

from rostra.agent.cluster.access.token_watches import (
    ASK_S,
    NOT_KNOWN_HERE,
    UNKNOWN_TOKEN,
    UNRESTRICTED,
    TokenState,
    TokenWatches,
)
from rostra.agent.cluster.contact import Phase
from rostra.agent.offline.outage import IN_USE_S, AgeLimit, Outage
from rostra.agent.offline.record import Record, RecordKey, hash_token
from rostra.agent.offline.state_file import StateFile
from rostra.runtime.concurrency.slices import next_slice
from rostra.wire.caller import TOKEN_CHARS_MAX
from rostra.wire.errors import Denied, NoLeader
from rostra.wire.reasons import Reason
from rostra.wire.transport.frames import pack

TOKEN_KIND = "token"  # noqa: S105
#: The limit on the tokens of this agent and its registrations.
REGISTERED_MAX = 1024
#: The limit on other tokens that were presented to this agent.
RECENT_MAX = 256
#: Tokens that only the servers check are stored while the presented tokens have at most this many rules together.
RECENT_RULES_MAX = 20_000
#: The pause after presented tokens could not be stored. It limits the work that invalid tokens cause.
ADMIT_PAUSE_S = 1.0


def _key(token: str) -> RecordKey:
    return RecordKey(TOKEN_KIND, b"", hash_token(token))


@dataclass(eq=False, repr=False)
class Reader:
    """The decoded record of a token. It is replaced when the token's permissions change."""

    key: RecordKey
    record: Record
    state: TokenState

    @cached_property
    def digest(self) -> bytes:
        """A hash of the token together with its permissions."""
        return hashlib.sha256(self.key.token_hash + pack(self.record.rows[""])).digest()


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
        self._registered: dict[str, None] = {}
        self._recent: dict[str, float] = {}  # the monotonic time of the last use
        self._presented: dict[str, None] = {}  # not known to be valid yet
        self._has_presented = asyncio.Event()
        self._readers: dict[RecordKey, Reader] = {}
        self._anybody = Reader(_key(""), Record({}, 0.0, 0.0), UNRESTRICTED)
        #: Grows when a token is added, removed or changed.
        self.version = 0
        self.on_new_version: Callable[[], None] = lambda: None
        self._unfollow: dict[str, Callable[[], None]] = {}

    def use_acls(self, has_acls: bool) -> None:
        """Note that the servers have turned ACLs on or off."""
        self.has_acls = has_acls
        self._registered = {}
        self._recent.clear()
        self._presented.clear()
        for token in list(self._unfollow):
            self._forget(token)
        self.raise_version()

    @property
    def phase(self) -> Phase:
        return self._outage.phase

    @property
    def may_restrict_lists(self) -> bool:
        """False if the servers are known not to have `acl.enable_key_list_policy`."""
        anonymous = self.reader("")
        return anonymous is None or anonymous.state.can.lists_keys

    def reader(self, token: str) -> Reader | None:
        """Return the token's last known permissions, however old they are."""
        return self.reader_by_hash(hash_token(token)) if self.has_acls else self._anybody

    def reader_by_hash(self, token_hash: bytes) -> Reader | None:
        key = RecordKey(TOKEN_KIND, b"", token_hash)
        record = self._file.records.get(key)
        if record is None or not self.has_acls:
            return None
        if key not in self._readers:
            rules, exists = record.rows[""]
            self._readers[key] = Reader(key, record, TokenState.from_rules(rules)._replace(exists=exists))
        return self._readers[key]

    def readers(self) -> dict[str, Reader]:
        """Return the valid tokens that this process has, those of the agent and its registrations first."""
        if not self.has_acls:
            return {"": self._anybody}
        found = ((token, self.reader(token)) for token in (*self._registered, *self._recent))
        return {token: reader for token, reader in found if reader and reader.state.exists}

    def valid_reader(self, token: str) -> Reader:
        """Return the permissions that apply without servers. Raises Denied, or NoLeader if they are unknown."""
        reader = self.reader(token)
        if reader is None:
            raise NoLeader(NOT_KNOWN_HERE)
        if not reader.state.exists or self._has_expired(reader.state.expires_ms):
            raise Denied("ACL not found", Reason.UNKNOWN_TOKEN)
        if self.has_acls and self._outage.age_s(reader.record) > self._limit.seconds:
            raise NoLeader(f"No cluster leader: {self._limit.explain(reader.record.confirmed_at)}")
        return reader

    def recall(self, token: str) -> TokenState | None:
        reader = self.reader_by_hash(hash_token(token))
        if reader is None:
            return None
        state = reader.state
        is_usable = self._outage.age_s(reader.record) <= self._limit.seconds and not self._has_expired(state.expires_ms)
        return state if is_usable or not state.exists else None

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
            record = Record({"": row}, now, now)
            self._file.put(key, record, is_restrictive=True)
            self._readers[key] = Reader(key, record, state)
            self.raise_version()
        return True

    def raise_version(self) -> None:
        self.version += 1
        self.on_new_version()

    async def commit(self) -> None:
        await self._file.commit()

    def note_presented(self, token: str) -> None:
        """Note the token of any request. `admit_presented` stores it if it is valid."""
        if token in self._recent:
            self._recent[token] = time.monotonic()
        elif token and self.has_acls and len(token) <= TOKEN_CHARS_MAX:
            if _key(token) in self._file.records:
                self.note_use(token)
            elif len(self._presented) < RECENT_MAX:
                self._presented[token] = None
                self._has_presented.set()

    async def admit_presented(self, report_limit: Callable[[str, str], None]) -> None:
        """Resolve and store the presented tokens, one at a time, until cancelled."""
        while True:
            await self._has_presented.wait()
            self._has_presented.clear()
            tokens = list(self._presented)
            for token in tokens:
                if token not in self._recent and not await self._admit(token):
                    limit = f"{RECENT_MAX} presented tokens, with {RECENT_RULES_MAX} rules together"
                    report_limit(limit, "Use fewer tokens or smaller policies at this agent.")
                await next_slice()
            if not all(token in self._recent for token in tokens):
                await asyncio.sleep(ADMIT_PAUSE_S)

    async def _admit(self, token: str) -> bool:
        """Store the token if it is valid. Return False if a limit prevents that."""
        if not self._make_room(0):
            self._presented.pop(token, None)
            return False
        state = await self._watches.ask(token)
        if state is None:
            self._has_presented.set()
            return True
        self._presented.pop(token, None)
        if state.exists and token not in self._recent:
            if not self._make_room(state.can.rule_count):
                return False
            self.note_use(token)
            self.put(token, state)
        return True

    def _make_room(self, rules: int) -> bool:
        """Forget unused tokens until another one with so many rules fits, and return whether it does."""
        while rules <= RECENT_RULES_MAX:
            if len(self._recent) < RECENT_MAX:
                readers = filter(None, map(self.reader, self._recent))
                if rules + sum(reader.state.can.rule_count for reader in readers) <= RECENT_RULES_MAX:
                    return True
            if time.monotonic() - min(self._recent.values()) < IN_USE_S:
                break
            self._forget_oldest()
        return False

    async def commit_refusal(self, token: str, *, is_unknown: bool = False) -> None:
        """Store the permissions of a token that a server has just refused, before its client learns of that.

        `is_unknown` means that the server did not find the token. That counts even if no leader confirms it in time.
        """
        reader = self.reader_by_hash(hash_token(token))
        if reader and not self.is_refused(token):
            state = None
            with suppress(TimeoutError):
                async with asyncio.timeout(ASK_S):
                    state = await self._watches.ask(token) if self._outage.phase is Phase.CURRENT else None
            if state is None and is_unknown:
                self.put(token, UNKNOWN_TOKEN._replace(who=reader.state.who))
        await self.commit()

    def note_use(self, token: str) -> None:
        self._presented.pop(token, None)
        self._recent[token] = time.monotonic()
        self._follow(token)
        if len(self._recent) > RECENT_MAX:
            self._forget_oldest()

    def _forget_oldest(self) -> None:
        oldest = min(self._recent, key=self._recent.__getitem__)
        del self._recent[oldest]
        if oldest not in self._registered:
            self._forget(oldest)

    def set_registered(self, tokens: Iterable[str]) -> None:
        """Store the permissions of these tokens, whether or not they are presented. The first have priority."""
        if self.has_acls:
            self._registered = dict.fromkeys(islice(dict.fromkeys(tokens), REGISTERED_MAX))
            for token in self._registered:
                self._follow(token)

    def maintain(self) -> None:
        """Update the records' times, and remove those that are not watched. Call this only with a leader."""
        for token in self._unfollow.keys() - self._registered.keys():
            if token not in self._recent or self.is_refused(token):
                self._recent.pop(token, None)
                self._forget(token)
        records = self._file.records
        watched = {_key(token): token for token in self._unfollow}
        for key in records.keys() - watched.keys():
            if key.kind == TOKEN_KIND:
                self._file.remove(key)
                self._readers.pop(key, None)
        for key, token in watched.items():
            if state := self._watches.confirmed_state(token):
                if key not in records:  # another part was watching it already
                    self.put(token, state)
                records[key].confirmed_at = self._outage.now()

    def _follow(self, token: str) -> None:
        if token not in self._unfollow:
            self._unfollow[token] = self._watches.follow(token, lambda state: None, of_proxy=True)
            self.raise_version()

    def _forget(self, token: str) -> None:
        self._unfollow.pop(token)()
        self._file.remove(_key(token))
        self._readers.pop(_key(token), None)
        self.raise_version()
