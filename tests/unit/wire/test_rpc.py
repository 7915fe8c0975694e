"""The RPC over real sockets, and the bytes of its frames, which are for ever."""

import asyncio
import socket
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pytest

from rostra.wire import rpc
from rostra.wire.caller import Caller
from rostra.wire.errors import BadRequest, Denied, NoLeader, Timeout, TooLarge
from rostra.wire.rpc import (
    CHUNK_BYTES,
    CREDIT_CHUNKS,
    DONE,
    END,
    FULL,
    QUESTIONS_AT_ONCE_MAX,
    Lost,
    RpcClient,
    Served,
    ServedBytes,
    check_hello,
    hello,
    hello_error,
    pack_rows,
)
from rostra.wire.transport.connection import FrameConnection
from rostra.wire.transport.frames import RPC_FRAME_BYTES_MAX, frame, pack, unpack
from tests.support.waiting import eventually

GOLDEN = Path(__file__).parents[2] / "golden"
WHO = Caller("secret", "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01")


async def connected(handle: Any) -> tuple[RpcClient, Served]:
    """Both ends of a connection on a real socket pair."""
    ours, theirs = socket.socketpair()
    loop = asyncio.get_running_loop()
    calling = FrameConnection()
    serving = FrameConnection()
    caller = RpcClient(calling)
    calling.on_frame = caller.on_frame
    calling.on_lost = caller.on_lost
    served = Served(serving, handle)
    serving.on_frame = served.on_frame
    serving.on_lost = served.on_lost
    await loop.create_connection(lambda: calling, sock=ours)
    await loop.create_connection(lambda: serving, sock=theirs)
    return caller, served


async def test_responses_match_their_calls_in_any_order() -> None:
    waiting: list[tuple[int, str]] = []

    def handle(served: Served, request_id: int, verb: str, arguments: tuple[Any, ...]) -> None:
        waiting.append((request_id, arguments[0]))
        if len(waiting) == 3:
            for each, name in reversed(waiting):
                served.reply(each, f"for {name}")

    caller, _ = await connected(handle)
    assert await asyncio.gather(*(caller.call("echo", n) for n in "abc")) == ["for a", "for b", "for c"]


async def test_a_refusal_arrives_as_the_error_that_was_raised() -> None:
    def handle(served: Served, request_id: int, verb: str, arguments: tuple[Any, ...]) -> None:
        raise Denied("token x lacks service:write")

    caller, _ = await connected(handle)
    with pytest.raises(Denied, match="token x lacks service:write"):
        await caller.call("write")


async def test_wrong_arguments_return_an_error_and_keep_the_connection() -> None:
    def handle(served: Served, request_id: int, verb: str, arguments: tuple[Any, ...]) -> None:
        (only,) = arguments
        served.reply(request_id, only)

    caller, _ = await connected(handle)
    with pytest.raises(BadRequest, match="malformed arguments"):
        await caller.call("one", 1, 2)
    assert await caller.call("one", 1) == 1


async def test_lost_connection_fails_pending_calls() -> None:
    caller, served = await connected(lambda *_: None)
    call = caller.call("never answered")
    stream = caller.stream("watch")
    served.connection.abort()
    with pytest.raises(Lost):
        await call
    with pytest.raises(NoLeader):
        await stream.next()
    with pytest.raises(Lost):
        await caller.call("too late")


async def test_a_stream_sends_no_more_than_its_credit_until_the_reader_takes_some() -> None:
    sent = 0

    def handle(served: Served, request_id: int, verb: str, arguments: tuple[Any, ...]) -> None:
        stream = served.open_stream(request_id)

        async def feed() -> None:
            nonlocal sent
            for i in range(3 * CREDIT_CHUNKS):
                if not await stream.more():
                    return
                last = i == 3 * CREDIT_CHUNKS - 1
                flags = (FULL if not i else 0) | (DONE | END if last else 0)
                stream.send(pack_rows(flags, i + 1, (), [], ()), end=last)
                sent += 1

        tasks.append(asyncio.ensure_future(feed()))

    tasks: list[asyncio.Future[None]] = []
    caller, _ = await connected(handle)
    stream = caller.stream("read")
    first = await stream.next()
    assert first is not None
    assert first.flags == FULL
    assert sent <= CREDIT_CHUNKS + 1
    indexes = [first.index]
    while (chunk := await stream.next()) is not None:
        indexes.append(chunk.index)
    assert indexes == list(range(1, 3 * CREDIT_CHUNKS + 1))


async def test_a_closed_stream_is_cancelled_at_the_server() -> None:
    cancelled = asyncio.Event()

    def handle(served: Served, request_id: int, verb: str, arguments: tuple[Any, ...]) -> None:
        served.open_stream(request_id).on_cancel = cancelled.set

    caller, served = await connected(handle)
    caller.stream("watch").close()
    await asyncio.wait_for(cancelled.wait(), 60)
    assert served.streams == {}


async def test_reused_id_closes_the_connection_and_its_streams() -> None:
    cancelled: list[int] = []

    def handle(served: Served, request_id: int, verb: str, arguments: tuple[Any, ...]) -> None:
        stream = served.open_stream(request_id)
        stream.on_cancel = lambda: cancelled.append(request_id)

    caller, served = await connected(handle)
    for _ in range(3):
        caller.notify(7, "watch")
    async with asyncio.timeout(30):
        while caller.open or served.streams:
            await asyncio.sleep(0)
    assert cancelled == [7]


async def test_a_request_that_is_too_large_is_refused_by_the_caller_itself() -> None:
    caller, _ = await connected(lambda served, request_id, verb, arguments: served.reply(request_id, len(arguments[0])))
    with pytest.raises(TooLarge):
        await caller.call("echo", b"x" * RPC_FRAME_BYTES_MAX)
    assert await caller.call("echo", b"x" * (RPC_FRAME_BYTES_MAX - 100)) == RPC_FRAME_BYTES_MAX - 100


async def test_garbage_ends_the_connection_and_nothing_else() -> None:
    asked: list[str] = []
    ours, theirs = socket.socketpair()
    serving = FrameConnection()
    served = Served(serving, lambda s, i, verb, a: asked.append(verb))
    lost = asyncio.Event()
    serving.on_frame = served.on_frame
    serving.on_lost = lambda reason: lost.set()
    await asyncio.get_running_loop().create_connection(lambda: serving, sock=theirs)
    ours.sendall(frame(b"\xc1 no message"))
    await asyncio.wait_for(lost.wait(), 60)
    assert asked == []
    ours.close()


async def flooded(frames: list[Any]) -> tuple[Served, list[str]]:
    """A server's end that has got `frames` at once, and why it was lost, if it was."""

    def handle(served: Served, request_id: int, verb: str, arguments: Sequence[Any]) -> None:
        if verb == "ping":
            served.count_question()
            served.reply(request_id, None)
        elif verb == "stream":
            stream = served.open_stream(request_id)
            for _ in range(arguments[0]):
                stream.send(pack_rows(0, 1, (), [], ()))
        elif verb == "take":
            served.open_bytes(request_id).taken._grant(arguments[0])
        else:
            raise Denied("no")

    ours, theirs = socket.socketpair()
    lost: list[str] = []
    serving = FrameConnection()
    served = Served(serving, handle)
    serving.on_frame = served.on_frame
    serving.on_lost = lost.append
    await asyncio.get_running_loop().create_connection(lambda: serving, sock=theirs)
    ours.sendall(b"".join(frame(pack(f)) for f in frames))
    ours.shutdown(socket.SHUT_WR)
    await eventually(lambda: lost)
    ours.close()
    return served, lost


@pytest.mark.parametrize(
    "frames",
    [
        [(1, "stream", 3), (1, "credit", 1), (1, "credit", 2)],
        [(1, "stream", 3), (1, "cancel"), (1, "credit", 1)],  # it was taken before the cancel was known
        [(1, "stream", 3), (1, "cancel")],
        [(1, "refused"), (1, "cancel")],  # the refusal and the cancel meet on their way
        [(i, "ping") for i in range(QUESTIONS_AT_ONCE_MAX)],
        [(1, "take", 2), (1, "bytes", b"x"), (1, "bytes", b"")],
        [(1, "take", 2), (1, "cancel"), (1, "bytes", b"x"), (1, "bytes", b"")],  # they meet on their way
    ],
)
async def test_legitimate_control_frames_are_accepted(frames: list[Any]) -> None:
    _, lost = await flooded(frames)
    assert lost == ["closed by the peer"]


@pytest.mark.parametrize(
    ("frames", "reason"),
    [
        ([(1, "credit", 1)], "malformed credit"),
        ([(1, "stream", 3), (1, "credit", 4)], "malformed credit"),
        ([(1, "stream", 3), (1, "credit", 0)], "malformed credit"),
        ([(1, "stream", 3), (1, "credit", -1)], "malformed credit"),
        ([(1, "stream", 3), (1, "credit", True)], "malformed credit"),
        ([(1, "stream", 3), (1, "credit")], "malformed credit"),
        ([(1, "stream", 3), (1, "credit", 1, 1)], "malformed credit"),
        ([(1, "cancel")], "malformed cancel"),
        ([(1, "stream", 3), (1, "cancel"), (1, "cancel")], "malformed cancel"),
        ([(i, "ping") for i in range(QUESTIONS_AT_ONCE_MAX + 1)], "too many pings and barriers"),
        ([(1, "bytes", b"x")], "malformed bytes"),
        ([(1, "take", 1), (1, "bytes", b"x"), (1, "bytes", b"x")], "malformed bytes"),
        ([(1, "take", 3), (1, "bytes", b""), (1, "bytes", b"x")], "malformed bytes"),
        ([(1, "take", 1), (1, "cancel"), (1, "bytes", b"x"), (1, "bytes", b"x")], "malformed bytes"),
        ([(1, "take", 1), (1, "bytes", "text")], "malformed bytes"),
        ([(1, "take", 1), (1, "bytes")], "malformed bytes"),
        ([(1, "take", 1), (1, "bytes", bytes(CHUNK_BYTES + 1))], "malformed bytes"),
        ([(1, "stream", 3), (1, "bytes", b"x")], "malformed bytes"),
    ],
)
async def test_peer_flooding_control_frames_is_dropped(frames: list[Any], reason: str) -> None:
    _, lost = await flooded(frames)
    assert len(lost) == 1
    assert lost[0].startswith(reason)


def test_a_hello_of_another_version_says_which_program_is_older() -> None:
    with pytest.raises(BadRequest, match="RPC version 9"):
        check_hello(pack({"rostra": 9, "protocol": "rpc"}))


def test_a_refused_hello_raises_the_servers_reason() -> None:
    with pytest.raises(Denied, match="not a server"):
        check_hello(hello_error(Denied("not a server of this cluster")))


@pytest.mark.parametrize("payload", [b"", b"\x80", b"\x93\x01\x02\x03", pack("hello"), pack({"rostra": "1"})])
def test_invalid_hello_is_refused(payload: bytes) -> None:
    with pytest.raises(BadRequest):
        check_hello(payload)


def rpc_frames() -> dict[str, bytes]:
    """One of each frame that crosses the wire."""
    greeting = hello("rpc", name="n1", node_id="id", cluster="c", datacenter="dc1", version="0.1.0")
    return {
        "hello": frame(pack(unpack(greeting) | {"level": 2})),  # the level rises, the frame stays
        "hello-error": frame(hello_error(Denied("no"))),
        "write": frame(pack((1, "write", ("client", 7, 5), "kv.set", {"key": "a", "value": b"1"}, WHO.packed()))),
        "read": frame(pack((2, "read", "kv.get", {"key": "a"}, 9, WHO.packed()))),
        "barrier": frame(pack((3, "barrier", "default", 12))),
        "watch": frame(pack((4, "watch", "health.service", {"name": "web"}, WHO.packed()))),
        "act": frame(pack((5, "act", "session.renew", {"id": "s"}, WHO.packed()))),
        "propose": frame(
            pack((6, "propose", ("client", 7, 5), "kv.set", {"key": "a"}, "n1", "127.0.0.1", WHO.packed()))
        ),
        "propose-own": frame(pack((6, "propose", ("client", 7, 5), "kv.set", {"key": "a"}, "server", "s1", None))),
        "act-between": frame(pack((7, "act", "session.renew", {"id": "s"}, WHO.packed()))),
        "credit": frame(pack((4, "credit", 1))),
        "cancel": frame(pack((4, "cancel"))),
        "ok": frame(pack((1, "ok", True))),
        "err": frame(pack((1, "err", "no_leader", "No cluster leader"))),
        "rows": frame(b"\x97" + pack(4) + pack_rows(FULL | DONE, 9, (1, 2), [("a", ("a", b"1"))], ["b"])),
    }


def test_the_frames_are_the_golden_ones() -> None:
    golden = GOLDEN / "rpc-frames-2.txt"
    lines = [f"{name} {data.hex()}" for name, data in rpc_frames().items()]
    assert golden.read_text().splitlines() == lines, "a frame changed: older agents and servers would not understand it"


# -- streams of bytes ------------------------------------------------------------------------------------------------

DATA = bytes(range(256)) * 256 * (CREDIT_CHUNKS * 3)


def echoing(tasks: list[asyncio.Task[None]]) -> Any:
    """Takes all that the caller sends, then sends it back, then says how much it was."""

    def handle(served: Served, request_id: int, verb: str, arguments: tuple[Any, ...]) -> None:
        stream = served.open_bytes(request_id)

        async def echo() -> None:
            got = b""
            while (data := await stream.take_bytes()) is not None:
                got += data
            await stream.send_bytes(got)
            stream.end(len(got))

        tasks.append(asyncio.ensure_future(echo()))

    return handle


async def test_bytes_go_both_ways_and_a_value_ends_them() -> None:
    tasks: list[asyncio.Task[None]] = []
    caller, served = await connected(echoing(tasks))
    stream = caller.byte_stream("stream")
    for at in range(0, len(DATA), CHUNK_BYTES):
        assert await stream.send(DATA[at : at + CHUNK_BYTES])
    assert await stream.send(b"")
    back = b""
    while (data := await stream.next()) is not None:
        back += data
    assert back == DATA
    assert await stream.result() == len(DATA)
    assert served.streams == {}
    assert served.byte_streams == 0
    assert served.strays_left == 0


async def test_byte_sender_waits_for_credit() -> None:
    taken: list[ServedBytes] = []
    caller, _ = await connected(lambda served, request_id, verb, arguments: taken.append(served.open_bytes(request_id)))
    stream = caller.byte_stream("stream")
    sent = 0

    async def send() -> None:
        nonlocal sent
        while await stream.send(b"x"):
            sent += 1

    sending = asyncio.ensure_future(send())
    await eventually(lambda: taken)
    assert sent == 0  # nobody takes anything
    assert await taken[0].take_bytes() == b"x"
    await eventually(lambda: sent == CREDIT_CHUNKS + 1)
    for _ in range(10):
        await asyncio.sleep(0)
    assert sent == CREDIT_CHUNKS + 1
    stream.close()
    await sending
    for _ in range(CREDIT_CHUNKS):
        await taken[0].take_bytes()
    with pytest.raises(Lost):  # it does not take a part for the whole
        await taken[0].take_bytes()


async def test_error_during_upload_stops_the_sender() -> None:
    def handle(served: Served, request_id: int, verb: str, arguments: tuple[Any, ...]) -> None:
        stream = served.open_bytes(request_id)

        async def refuse() -> None:
            await stream.take_bytes()
            stream.fail(Denied("no more of that"))

        tasks.append(asyncio.ensure_future(refuse()))

    tasks: list[asyncio.Future[None]] = []
    caller, served = await connected(handle)
    stream = caller.byte_stream("stream")
    while await stream.send(b"x"):
        pass
    with pytest.raises(Denied, match="no more of that"):
        await stream.result()
    assert caller.open
    assert served.strays_left <= CREDIT_CHUNKS


async def test_stalled_byte_stream_times_out(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(rpc, "STALL_S", 0.05)
    streams: list[ServedBytes] = []
    caller, _ = await connected(
        lambda served, request_id, verb, arguments: streams.append(served.open_bytes(request_id))
    )
    caller.byte_stream("silent")
    caller.byte_stream("deaf")
    await eventually(lambda: len(streams) == 2)
    with pytest.raises(Timeout, match="did not come"):
        await streams[0].take_bytes()
    with pytest.raises(Timeout, match="not taken"):
        await streams[1].send_bytes(bytes(CHUNK_BYTES * (CREDIT_CHUNKS + 1)))


def byte_frames() -> dict[str, bytes]:
    return {
        "stream": frame(pack((9, "stream", "state.dump", {}, WHO.packed()))),
        "bytes": frame(pack((9, "bytes", b"\x00\xff"))),
        "bytes-end": frame(pack((9, "bytes", b""))),
        "bytes-credit": frame(pack((9, "credit", CREDIT_CHUNKS))),
    }


def test_the_frames_of_streams_are_the_golden_ones() -> None:
    lines = [f"{name} {data.hex()}" for name, data in byte_frames().items()]
    assert (GOLDEN / "rpc-frames-bytes.txt").read_text().splitlines() == lines
