"""Splitting input at HTTP/2 frame boundaries."""

from itertools import accumulate

import pytest

from rostra.wire.http.http2_frames import Frames

SENT = [
    b"preface",
    *(
        n.to_bytes(3, "big") + bytes((kind, 0, 0, 0, 0, 1)) + b"x" * n
        for kind, n in ((4, 0), (1, 8), (9, 2), (0, 40), (1, 10))
    ),
]


@pytest.mark.parametrize("read_bytes", [1, 2, 5, 9, 10, 13, 1000])
def test_a_piece_ends_with_each_frame_however_the_bytes_arrive(read_bytes: int) -> None:
    frames = Frames(10, len(SENT[0]))
    whole = b"".join(SENT)
    pieces = list[bytes]()
    for at in range(0, len(whole), read_bytes):
        rest = memoryview(whole[at : at + read_bytes])
        while rest:
            piece, rest = frames.cut(rest)
            pieces.append(piece)
    assert b"".join(pieces) == whole
    assert set(accumulate(map(len, SENT))) <= set(accumulate(map(len, pieces)))
