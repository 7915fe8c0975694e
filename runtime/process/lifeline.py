"""Child processes that exit when their parent does.

Parent and child each hold one end of a socketpair, the *lifeline*. At startup it carries a few frames
(`wire/transport/frames.py`): the parent sends the configuration, and the child reports that it is ready. After that,
end of file tells the child that the parent is gone. A dedicated thread then ends the child, because the child's event
loop may be busy. The child stays in the parent's session and process group. It ignores SIGINT, so that after Ctrl-C the
parent can shut it down in an orderly way.
"""

import asyncio
import os
import signal
import socket
import subprocess
import threading
from collections import deque
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager, suppress
from functools import partial
from typing import Any

from rostra.runtime.observability import log_queue
from rostra.runtime.process import signals, syscalls
from rostra.wire.transport.frames import RPC_FRAME_BYTES_MAX, FrameDecoder, FrameTooLarge, frame, pack, unpack

#: The flag that passes the child its end of the socketpair.
FLAG = "-lifeline-fd"


class LifelineClosed(Exception):
    """The parent or child process has exited, or has closed its end of the socketpair that connects the two."""


# -- the child's side ------------------------------------------------------------------------------------------------


class Lifeline:
    """The child's end of the socketpair to its parent.

    Use the blocking `receive` and `send` before the event loop starts, and then call `watch`.
    """

    def __init__(self, fd: int) -> None:
        """Take ownership of `fd`. If called on the main thread, also survive SIGINT and SIGHUP from now on."""
        self._socket = socket.socket(fileno=fd)
        self._socket.set_inheritable(False)
        self._socket.setblocking(True)
        self._decoder = FrameDecoder(RPC_FRAME_BYTES_MAX)
        self._received: deque[bytes] = deque()
        if threading.current_thread() is threading.main_thread():
            signals.survive(signal.SIGINT, signal.SIGHUP)
            signal.pthread_sigmask(signal.SIG_UNBLOCK, {signal.SIGINT})

    def receive(self, timeout_s: float | None = 30.0) -> Any:
        """Return the parent's next message. Raises LifelineClosed or TimeoutError."""
        self._socket.settimeout(timeout_s)
        try:
            while not self._received:
                data = self._socket.recv(65536)
                if not data:
                    raise LifelineClosed("the parent is gone")
                self._received.extend(self._decoder.payloads(data))
        except (ConnectionError, FrameTooLarge) as e:
            raise LifelineClosed(str(e)) from None
        finally:
            self._socket.settimeout(None)
        return unpack(self._received.popleft())

    def send(self, message: object) -> None:
        """Send a message to the parent. A missing parent is not an error here: `watch` notices it."""
        with suppress(OSError):
            self._socket.sendall(frame(pack(message)))

    def watch(self, on_end: Callable[[], object] | None = None, *, grace_s: float = 5.0) -> None:
        """Start a thread that ends this process, with status 0, when the parent is gone.

        Without an `on_end` callback, the process exits at once. Otherwise the new thread calls `on_end`, and the
        process has `grace_s` seconds for an orderly exit. The callback must use `loop.call_soon_threadsafe` to reach
        the event loop. Further messages from the parent are dropped.
        """

        def wait() -> None:
            with suppress(OSError):
                while os.read(self._socket.fileno(), 65536):
                    pass
            try:
                if on_end is not None:
                    on_end()
                    threading.Event().wait(grace_s)
            finally:
                log_queue.exit_now(0)

        threading.Thread(target=wait, name="lifeline", daemon=True).start()


# -- the parent's side -----------------------------------------------------------------------------------------------


class Child:
    """A running child process. It exits on `close`, or when this process ends."""

    def __init__(self, process: subprocess.Popen[bytes], end: socket.socket, pidfd: int) -> None:
        self._process = process
        self._pidfd = pidfd
        self._socket = end
        self._decoder = FrameDecoder(RPC_FRAME_BYTES_MAX)
        self._received: deque[bytes] = deque()
        self._exited: asyncio.Future[int] | None = None

    @property
    def pid(self) -> int:
        return self._process.pid

    @property
    def has_ended(self) -> bool:
        return self._process.poll() is not None

    async def send(self, message: object) -> None:
        """Send a message to the child. Raises LifelineClosed."""
        try:
            await asyncio.get_running_loop().sock_sendall(self._socket, frame(pack(message)))
        except OSError as e:
            raise LifelineClosed(f"child {self.pid}: {e}") from None

    async def receive(self) -> Any:
        """Return the child's next message. Raises LifelineClosed if it has exited."""
        loop = asyncio.get_running_loop()
        while not self._received:
            try:
                data = await loop.sock_recv(self._socket, 65536)
            except OSError as e:
                raise LifelineClosed(f"child {self.pid}: {e}") from None
            if not data:
                raise LifelineClosed(f"child {self.pid} closed its lifeline")
            self._received.extend(self._decoder.payloads(data))
        return unpack(self._received.popleft())

    async def wait(self) -> int:
        """Wait for the child to exit, and return its status. Any number of tasks may wait."""
        if self._exited is None:
            # A pidfd works on every loop and in every thread; child watchers need the main one.
            loop = asyncio.get_running_loop()
            exited = self._exited = loop.create_future()

            def ended() -> None:
                loop.remove_reader(self._pidfd)
                os.close(self._pidfd)
                if not exited.done():
                    exited.set_result(self._process.wait())

            loop.add_reader(self._pidfd, ended)
        if not self._exited.done():
            await asyncio.wait([self._exited])  # a waiter that is cancelled must not cancel the others
        return self._exited.result()

    def signal(self, number: int) -> None:
        """Send a signal; nothing happens to a child that has ended."""
        self._process.send_signal(number)

    async def stop(self, grace_s: float = 10.0) -> int:
        """Send SIGTERM, and SIGKILL after `grace_s`. Return the exit status."""
        self.signal(signal.SIGTERM)
        # A timer kills the child even if this task is cancelled.
        killing = asyncio.get_running_loop().call_later(grace_s, self.signal, signal.SIGKILL)
        status = await self.wait()
        killing.cancel()
        self.close()
        return status

    def close(self) -> None:
        """Close the socketpair to the child. A child that is still running notices this and exits."""
        self._socket.close()


def spawn(
    argv: Sequence[str],
    *,
    pass_fds: Sequence[int] = (),
    stdout: int | None = None,
    stderr: int | None = None,
) -> Child:
    """Start `argv` with `-lifeline-fd N` added. It inherits `pass_fds`, and by default our outputs. Its stdin is empty.

    If this raises OSError, no child is left running. The child's pidfd is opened here, so `Child.wait` works even if
    file descriptors run out later.
    """
    ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_STREAM)
    # SIGINT stays blocked in the child until it ignores it: Ctrl-C during its imports must not kill it.
    before = signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGINT})
    try:
        process = subprocess.Popen(
            [*argv, FLAG, str(theirs.fileno())],
            stdin=subprocess.DEVNULL,
            stdout=stdout,
            stderr=stderr,
            pass_fds=(theirs.fileno(), *pass_fds),
        )
        try:
            pidfd = syscalls.pidfd_open(process.pid)
        except OSError:
            process.kill()
            process.wait()
            raise
    except BaseException:
        ours.close()
        raise
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, before)
        theirs.close()
    ours.setblocking(False)
    return Child(process, ours, pidfd)


@asynccontextmanager
async def child_process(
    argv: Sequence[str], stop_within_s: float, pass_fds: Sequence[int] = ()
) -> AsyncIterator[Child]:
    """Run a child process during the `with` block. However the block ends, stop the child and wait for its exit.

    The child's output goes through this process's log queues, so that a blocked log does not block the child.
    """
    with _Relay(log_queue.STDOUT) as stdout, _Relay(log_queue.STDERR) as stderr:
        start = partial(spawn, argv, pass_fds=pass_fds, stdout=stdout, stderr=stderr)
        # Starting a process can take longer than a step of the loop may; the lifeline does not depend on the thread.
        starting = asyncio.get_running_loop().run_in_executor(None, start)
        try:
            await asyncio.wait([starting])
        except asyncio.CancelledError:
            await (await starting).stop(stop_within_s)
            raise
        child = starting.result()
        try:
            yield child
        finally:
            await child.stop(stop_within_s)


class _Relay:
    """A pipe whose lines go to a log queue. The `with` statement returns its writing end."""

    READ_BYTES = 1 << 16

    def __init__(self, queue: log_queue.LogQueue) -> None:
        self._queue = queue
        self._loop = asyncio.get_running_loop()
        self._partial_line = b""

    def __enter__(self) -> int:
        self._reader, self._writer = os.pipe()
        os.set_blocking(self._reader, False)
        self._loop.add_reader(self._reader, self._read)
        return self._writer

    def __exit__(self, *_: object) -> None:
        self._loop.remove_reader(self._reader)
        self._read()
        self._end_line()
        os.close(self._reader)
        os.close(self._writer)

    def _read(self) -> None:
        with suppress(BlockingIOError):
            data = self._partial_line + os.read(self._reader, self.READ_BYTES)
            lines, newline, self._partial_line = data.rpartition(b"\n")
            self._queue.put(lines + newline)
        if len(self._partial_line) >= self.READ_BYTES:
            self._end_line()

    def _end_line(self) -> None:
        if self._partial_line:
            self._queue.put(self._partial_line + b"\n")
            self._partial_line = b""
