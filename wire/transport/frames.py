"""Length-prefixed framing of msgpack messages in a byte stream. It does no I/O.

    frame := length (u32, big-endian, of the payload) payload

A payload is one msgpack array. The reader checks the length before it allocates anything, so that a peer cannot make
this process allocate 4 GiB. A peer that exceeds the limit is disconnected (`FrameTooLarge`).
"""

import struct
from collections.abc import Sized
from typing import Any

import msgpack

HEADER_BYTES = 4
_length = struct.Struct(">I").unpack_from
#: The limits on the containers and items of one request.
CONTAINERS_MAX = 20_000
ITEMS_MAX = 20_000
#: Requests up to this size are not counted.
_COUNTED_BYTES = 16 << 10
#: The limits on the containers and items of a response of another site.
RESPONSE_CONTAINERS_MAX = 50_000
RESPONSE_ITEMS_MAX = 130_000
#: Above this size, a response is checked for completeness first.
_CHECKED_BYTES = 1 << 10
#: The frame size limit of RPC requests.
RPC_FRAME_BYTES_MAX = 1 << 20
#: The limit of a request that a server forwards, including the fields that it adds.
PEER_FRAME_BYTES_MAX = RPC_FRAME_BYTES_MAX + (64 << 10)
#: The limit of RPC responses. They are streamed in much smaller chunks, but a row is never split.
ANSWER_FRAME_BYTES_MAX = 16 << 20
#: The limit of an append_entries message. Group commit keeps a log entry far below it.
RAFT_FRAME_BYTES_MAX = 16 << 20


class FrameTooLarge(Exception):
    """The peer announced a frame above the reader's size limit."""


class FrameDecoder:
    """Splits a byte stream into frames: `feed` it bytes, then `take` the payloads one by one.

    A frame is not parsed until it is taken.
    """

    __slots__ = ("_at", "_bytes_max", "_data", "_unfinished")

    def __init__(self, bytes_max: int = RPC_FRAME_BYTES_MAX) -> None:
        self._bytes_max = bytes_max
        self._data = b""
        self._at = 0
        self._unfinished = bytearray()  # an incomplete frame; used only while `_data` has no frame left

    def feed(self, data: bytes) -> None:
        unfinished = self._unfinished
        if unfinished:
            unfinished += data
            if self._lacks(unfinished) > 0:
                return
            data = bytes(unfinished)
            unfinished.clear()
        elif self._at < len(self._data):
            data = self._data[self._at :] + data
        self._data = data
        self._at = 0

    def take(self) -> bytes | None:
        """Return the next payload, or None if it is incomplete. Raises FrameTooLarge."""
        data = self._data
        at = self._at
        if len(data) - at >= HEADER_BYTES:
            (length,) = _length(data, at)
            at += HEADER_BYTES
            end = at + length
            if end <= len(data) and length <= self._bytes_max:
                self._at = end
                return data[at:end]
        if self._at < len(data):
            self._unfinished += data[self._at :] if self._at else data
            self._data = b""
            self._at = 0
        self._lacks(self._unfinished)
        return None

    def _lacks(self, unfinished: bytearray) -> int:
        """Return how many more bytes a partly received frame needs, or 0 or less if it is complete. Raises
        FrameTooLarge.
        """
        if len(unfinished) < HEADER_BYTES:
            return HEADER_BYTES - len(unfinished)
        (length,) = _length(unfinished)
        if length > self._bytes_max:
            raise FrameTooLarge(f"frame of {length} bytes, at most {self._bytes_max} allowed")
        return HEADER_BYTES + int(length) - len(unfinished)

    def payloads(self, data: bytes) -> list[bytes]:
        """Feed bytes and return all complete payloads. Use this only for trusted peers. Raises FrameTooLarge."""
        self.feed(data)
        return list(iter(self.take, None))

    @property
    def buffered(self) -> int:
        """Return the number of buffered bytes that were not taken yet."""
        return len(self._data) - self._at + len(self._unfinished)

    def clear(self) -> None:
        """Discard the buffered bytes."""
        self._data = b""
        self._at = 0
        self._unfinished.clear()

    def raise_bound(self, bytes_max: int) -> None:
        """Raise the frame size limit. A Raft connection does so once the peer has identified itself in its
        first frame.
        """
        self._bytes_max = bytes_max


def frame(payload: bytes) -> bytes:
    """Return `payload` prefixed with its length."""
    return len(payload).to_bytes(HEADER_BYTES, "big") + payload


#: One packer for all messages: creating one costs more than packing a short message.
_pack = msgpack.Packer(use_bin_type=True).pack
#: The packer is replaced after a message larger than this.
_KEPT_BYTES = 1 << 20


def pack(message: object) -> bytes:
    """Encode a message as msgpack. str and bytes stay distinct, and tuples become arrays."""
    global _pack
    packed: bytes = _pack(message)
    if len(packed) > _KEPT_BYTES:  # a packer never shrinks its buffer
        _pack = msgpack.Packer(use_bin_type=True).pack
    return packed


def unpack_request(payload: bytes) -> Any:
    """Decode an untrusted peer's message, within limits. Raises ValueError, or any error of the msgpack library.

    The number of containers and items is limited. Otherwise 1 MiB of empty maps would take 80 MB and block the event
    loop for 170 ms, and 1 MiB of short strings would block it for 150 ms. A legitimate large request has one large
    value instead.

    Map keys must be strings or bytes, because an attacker can make the hashes of arrays and numbers collide. A map of
    4,500 colliding keys takes two seconds to decode, both here and whenever the Raft log is read.
    """
    if len(payload) <= _COUNTED_BYTES:
        return msgpack.unpackb(payload, use_list=False, strict_map_key=True)
    return _unpack_counting(payload, CONTAINERS_MAX, ITEMS_MAX)


def unpack_response(payload: bytes) -> Any:
    """Decode a response of another site like `unpack_request`, with limits that fit a chunk of rows.

    Raises only ValueError.
    """
    if not is_complete(payload):
        raise ValueError("not a msgpack message")
    try:
        if len(payload) <= _COUNTED_BYTES:
            return unpack_request(payload)
        return _unpack_counting(payload, RESPONSE_CONTAINERS_MAX, RESPONSE_ITEMS_MAX)
    except Exception as e:
        raise ValueError(f"not a msgpack message within the limits: {type(e).__name__}") from None


def is_complete(payload: bytes) -> bool:
    """Return whether it is cheap to find out what is wrong with a message: it is short, or has all its items.

    The decoder allocates each array by its announced length. So 16 KiB of nested arrays that announce items which are
    not there would block the event loop for 80 ms.
    """
    if len(payload) <= _CHECKED_BYTES:
        return True
    try:
        unpacker = msgpack.Unpacker(max_buffer_size=len(payload))
        unpacker.feed(payload)
        unpacker.skip()
    except Exception:  # the library raises a dozen types for bad input
        return False
    return True


def _unpack_counting(payload: bytes, containers_max: int, items_max: int) -> Any:
    containers = containers_max
    items = items_max

    def count(container: Sized) -> Sized:
        nonlocal containers, items
        containers -= 1
        items -= len(container)
        if containers < 0 or items < 0:
            raise ValueError(f"more than {containers_max} arrays and maps, or {items_max} items in them")
        return container

    return msgpack.unpackb(
        payload,
        use_list=False,
        strict_map_key=True,
        list_hook=count,
        object_hook=count,
        max_array_len=items_max,
        max_map_len=items_max,
    )


def unpack_first(payload: bytes) -> Any:
    """Decode an untrusted peer's message within the limits of `unpack_request`. Raises only ValueError."""
    if not is_complete(payload):
        raise ValueError("not a msgpack message")
    try:
        return unpack_request(payload)
    except Exception as e:
        raise ValueError(f"not a msgpack message: {type(e).__name__}") from None


def unpack(payload: bytes) -> Any:
    """Decode a msgpack message, with arrays as tuples. Raises ValueError unless `payload` is exactly one message."""
    try:
        return msgpack.unpackb(payload, use_list=False, strict_map_key=False)
    except Exception as e:  # the library raises a dozen types for bad input
        raise ValueError(f"not a msgpack message: {type(e).__name__}") from None
