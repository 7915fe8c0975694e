"""A reader of the barrier record gets one whole record or none, whatever mix of two records it copies."""

import random

from rostra.wire.reads.barrier_record import NEVER, SIZE_BYTES, WITHDRAWN, BarrierRecord, pack_record, read_record

OLD = BarrierRecord(255, 10**15, 10**15 - 7, NEVER, NEVER, True, 7)
NEW = BarrierRecord(256, 10**15 + 50_000_000, 0, 1_800_000_000_000, 10**15, False, 256)


def test_a_record_is_read_as_it_was_written() -> None:
    assert [read_record(pack_record(record)) for record in (OLD, NEW)] == [OLD, NEW]
    assert len(pack_record(OLD)) == SIZE_BYTES
    assert read_record(WITHDRAWN) is None


def test_a_torn_record_is_not_read() -> None:
    chance = random.Random(1)
    old = pack_record(OLD)
    new = pack_record(NEW)
    for first, second in ((old, new), (old, WITHDRAWN), (WITHDRAWN, new)):
        cut = [second[:at] + first[at:] for at in range(SIZE_BYTES)]
        reordered = [bytes(map(chance.choice, zip(first, second, strict=True))) for _ in range(2000)]
        assert {read_record(data) for data in cut + reordered if data not in (old, new)} == {None}
