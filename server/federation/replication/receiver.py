"""The secondary's end of one replication stream: it turns the primary's messages into validated batches."""

from collections.abc import Callable
from contextlib import suppress
from typing import NamedTuple

import msgpack

from rostra.runtime.concurrency.essential_threads import in_essential_thread
from rostra.runtime.concurrency.slices import in_slices
from rostra.server.federation.replication.protocol import (
    BATCH_BYTES_MAX,
    CHUNK_BYTES,
    ROW_BYTES_MAX,
    ROWS_MAX,
    SILENCE_S,
    Buckets,
    Changes,
    Stopped,
)
from rostra.server.federation.replication.validation import NUMBER_MAX, validated
from rostra.server.federation.row_streams import Messages
from rostra.server.state.engine.lookups import Lookups
from rostra.server.state.federation.lineage import SPANS_MAX, TERMS_MAX, Lineage, Term, as_writer
from rostra.server.state.federation.primary import PrimaryRow
from rostra.wire.codec import decode_row
from rostra.wire.errors import BadRequest
from rostra.wire.rpc import ByteStream

#: Larger messages are validated in a thread, because parsing rules and entries is slow.
INLINE_BYTES_MAX = 2048
_ID_CHARS_MAX = 64
_LINEAGE_BYTES_MAX = 128 << 10


class Batch(NamedTuple):
    """The changes that lead to the primary's state at `index`. `request` is the newest request that it satisfies."""

    changes: Changes
    primary_index: int
    request: int
    lineage: Lineage = Lineage()  # of that state


class Receiver:
    """Reads one stream. Its methods raise Stopped for invalid data, and RostraError if the stream ends."""

    def __init__(self, datacenter: str, stream: ByteStream, tables: Callable[[], Lookups]) -> None:
        self._tables = tables
        self._messages = Messages(datacenter, stream.next, ROW_BYTES_MAX + CHUNK_BYTES, self._malformed)
        self._level = self._index = 0
        self._lineage = Lineage(None, ())  # as of the first batch, with the latest terms
        self.site = datacenter
        #: What the other site says of itself. Complete once `first_batch` has returned.
        self.primary = PrimaryRow(datacenter)

    async def first_batch(self, own: Buckets) -> Batch:
        """Return the differences between the primary's rows and `own`, whose digests opened the stream."""
        match await self._messages.next(SILENCE_S):
            case ("hello", str(federation_id), int(epoch), int(level), bytes(differing), primary, lineage, *_) if (
                0 < len(federation_id) <= _ID_CHARS_MAX
                and federation_id.isprintable()
                and type(epoch) is int
                and 0 < epoch <= NUMBER_MAX
                and len(differing) == len(own.rows)
            ):
                self.primary = PrimaryRow(self.primary.datacenter, federation_id, epoch)
                self._level = level
                self._read_lineage(primary, lineage)
            case _:
                raise self._malformed("its first message is not a valid hello")
        batch = await self.next_batch()
        async for part in in_slices(own.rows_in(differing)):
            for name, key, _ in part:
                batch.changes.setdefault((name, key), None)
        return batch

    async def next_batch(self) -> Batch:
        changes: Changes = {}
        size = 0
        while True:
            match await self._messages.next(SILENCE_S):
                case ("rows", bytes(chunk)) if 0 < len(chunk) <= ROW_BYTES_MAX:
                    size += len(chunk)
                    if size > BATCH_BYTES_MAX or len(changes) > ROWS_MAX:
                        raise self._malformed(f"a batch has more than {ROWS_MAX} rows or {BATCH_BYTES_MAX} bytes")
                    arguments = chunk, self._tables().level, self._level
                    is_small = size <= INLINE_BYTES_MAX
                    found = validated(*arguments) if is_small else await in_essential_thread(validated, *arguments)
                    changes.update(((name, key), row) for name, key, row in found)
                case ("end", int(index), int(request), *more) if type(index) is int and 0 < index <= NUMBER_MAX:
                    if index < self._index:
                        raise self._malformed(f"index {index} follows index {self._index}")
                    self._index = index
                    return Batch(changes, index, request, self._lineage_at(index, *more))
                case _:
                    raise self._malformed("a message is unknown or invalid")

    def _read_lineage(self, primary: object, fields: object) -> None:
        try:
            lineage = decode_row(Lineage, fields, "lineage")
        except BadRequest:
            raise self._malformed("its lineage is invalid") from None
        is_short = len(lineage.spans) <= SPANS_MAX and len(msgpack.packb(fields)) <= _LINEAGE_BYTES_MAX
        is_name = type(primary) is str and len(primary) <= _ID_CHARS_MAX and primary.isprintable()
        if not is_short or not is_name or (primary == self.site and not lineage.spans):
            raise self._malformed("its lineage is invalid")
        self.primary = self.primary._replace(datacenter=str(primary))
        self._lineage = lineage._replace(terms=())

    def _lineage_at(self, index: int, changed: object = None, terms: object = None, *_: object) -> Lineage:
        primary = as_writer(self.primary)
        if terms is not None:
            self._lineage = self._lineage._replace(terms=self._read_terms(terms))
        if self.primary.datacenter != self.site:
            return self._lineage
        if type(changed) is not int or not 0 < changed <= index:
            raise self._malformed("the index of its last change is invalid")
        *earlier, (_writer, first, _last, _sites) = self._lineage.spans
        return Lineage((primary, changed), (*earlier, (primary, first, index, None)), terms=self._lineage.terms)

    def _read_terms(self, terms: object) -> tuple[Term, ...]:
        if type(terms) is tuple and len(terms) <= TERMS_MAX:
            with suppress(BadRequest):
                return decode_row(Lineage, {"terms": terms}, "lineage").terms
        raise self._malformed("the terms of its lineage are invalid")

    def _malformed(self, reason: str) -> Stopped:
        return Stopped(
            f"{self.site} sent a malformed replication stream ({reason}); if it runs a newer version,"
            " upgrade this datacenter"
        )
