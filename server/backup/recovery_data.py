"""The recovery data of a snapshot: what rebuilding a cluster needs besides user data, encrypted to the recovery key.

Recovery data holds the cluster's identity and nodes, both CAs with their private keys, and the keys that encrypt ACL
token secrets. It also holds the SHA-256 of all earlier bytes of the snapshot's dump, so that a rebuild detects a
modified snapshot.

    in the dump, just before its end:   ["recovery", [[key id, piece of the ciphertext]…]]…
    the plaintext, in msgpack:          [SHA-256, [chunk of `state/engine/snapshot.py`…]]
"""

import asyncio
import hashlib
from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING, Any

import msgpack
from msgspec import Struct, field

from rostra.runtime.concurrency.slices import next_slice
from rostra.server.state.engine.snapshot import CHUNK_BYTES, Dump, Loader
from rostra.server.state.tables import Tables
from rostra.server.state.transfer.recovery_key import RecoveryKeyRow
from rostra.wire.errors import BadRequest

if TYPE_CHECKING:
    from rostra.runtime.storage.recovery_key import RecoveryKey

#: The name of its chunks in a dump.
RECOVERY = "recovery"
#: Join tokens and link tokens name the keys of the lost servers. A rebuild sets its own floor of indexes.
_LEFT_OUT = ("join_tokens", "link_tokens", "replaced")


class RecoveryData(Struct):
    """Encrypted recovery data as read from a dump. `offset` is the number of bytes that precede it there."""

    key_id: str
    offset: int
    pieces: list[bytes] = field(default_factory=list)

    def open(self, key: RecoveryKey, dump: Iterable[bytes]) -> Tables:
        """Decrypt the recovery data and return its tables.

        Raises BadRequest if `dump` differs from the dump that the recovery data was saved with.
        """
        plain = key.decrypt(b"".join(self.pieces))
        found = hashlib.sha256()
        left = self.offset
        for piece in dump:
            found.update(piece[:left])
            left = max(0, left - len(piece))
        loader = Loader(Tables())
        try:
            digest, chunks = msgpack.unpackb(plain)
            for chunk in chunks:
                loader.feed(chunk)
            loader.finish()
        except (ValueError, TypeError, LookupError) as e:
            raise BadRequest(f"the snapshot's recovery data cannot be read: {e}") from None
        if digest != found.digest():
            raise BadRequest("the snapshot was modified after it was saved: its data does not match its recovery data")
        return loader.tables


async def with_recovery_data(dump: Dump, private: Mapping[str, list[Any]]) -> Dump:
    """Return `dump` with the rows of `private` appended as encrypted recovery data.

    `private` maps table names to rows. It must include the "recovery-key" table, which holds the public key that
    encrypts the recovery data.
    """
    from rostra.runtime.storage.recovery_key import encrypt

    key = RecoveryKeyRow(*private["recovery-key"][0])
    digest = hashlib.sha256()
    last = b""
    for chunk in dump.chunks():
        digest.update(last)  # all but the end, which the recovery data precedes
        last = chunk
        await next_slice()
    chunks = []
    for chunk in Dump(dump.index, 0, {name: rows for name, rows in private.items() if name not in _LEFT_OUT}).chunks():
        chunks.append(chunk)
        await next_slice()
    data = await asyncio.to_thread(lambda: encrypt(key.public_key, msgpack.packb((digest.digest(), chunks))))
    rows = [(key.id, data[at : at + CHUNK_BYTES]) for at in range(0, len(data), CHUNK_BYTES)]
    return Dump(dump.index, dump.history, {**dump.rows, RECOVERY: rows})
