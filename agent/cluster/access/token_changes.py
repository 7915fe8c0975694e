"""Tracks which ACL tokens may have other permissions, according to read barriers.

A barrier reports any ACL change with `PERMISSIONS_KEY`. If it also has `TOKENS_LISTED_KEY`, only the tokens whose
`token_hash` it lists are affected. Otherwise all tokens are.
"""

from collections import OrderedDict

from rostra.server.state.access.acl import PERMISSIONS_KEY, TOKENS_LISTED_KEY
from rostra.server.state.engine.watch_keys import watch_key_hash

#: The number of hashes whose last change is remembered.
CHANGED_MAX = 16_384
PERMISSIONS_HASH = watch_key_hash(PERMISSIONS_KEY)
_LISTED_HASH = watch_key_hash(TOKENS_LISTED_KEY)


class TokenChanges:
    def __init__(self) -> None:
        #: Grows whenever the permissions of any token may have changed, which includes every new connection.
        self.version = 0
        self._floor = 0  # any token may have changed up to this version
        self._changed: OrderedDict[int, int] = OrderedDict()  # hash -> version, oldest first

    def note(self, hashes: frozenset[int] | None) -> frozenset[int] | None:
        """Take a barrier's invalidations. Return hashes that include those of the changed tokens, or None for all."""
        if hashes is not None and PERMISSIONS_HASH not in hashes:
            return frozenset()
        self.version += 1
        if hashes is None or _LISTED_HASH not in hashes:
            self._floor = self.version
            self._changed.clear()
            return None
        for one in hashes:
            self._changed[one] = self.version
            self._changed.move_to_end(one)
        while len(self._changed) > CHANGED_MAX:
            _, self._floor = self._changed.popitem(last=False)
        return hashes

    def has_changed(self, token_hash: int, version: int) -> bool:
        """Return whether a token that was sent to the server at `version` may have other permissions now."""
        return self._changed.get(token_hash, self._floor) > version
