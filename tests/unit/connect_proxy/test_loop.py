"""The proxy's loop."""

import os
import select
import signal
import socket
from functools import partial
from typing import Any

from rostra.connect_proxy.loop import Loop


def _fault(error: Exception, _whose: Any) -> None:
    raise error


def test_signal_just_before_poll_wakes_the_loop() -> None:
    loop = Loop(_fault)
    loop.wake_on_signals()
    before = signal.signal(signal.SIGUSR1, lambda *_: None)
    try:
        os.kill(os.getpid(), signal.SIGUSR1)
        assert loop._epoll.poll(30.0)
        loop.post(loop.stop)
        loop.run()
    finally:
        signal.signal(signal.SIGUSR1, before)
        loop.close()
    assert signal.set_wakeup_fd(-1) == -1


def test_reused_descriptor_gets_no_stale_events() -> None:
    loop = Loop(_fault)
    heard = []
    (one, ones_peer), (other, others_peer), (new, news_peer) = (socket.socketpair() for _ in range(3))

    def hear(mask: int) -> None:
        heard.append(mask)
        loop.stop()

    def replace(old: socket.socket, _mask: int) -> None:
        loop.forget(old.fileno())
        loop.add(os.dup2(new.fileno(), old.fileno()), hear)

    with one, other, new, news_peer:
        ones_peer.close()
        others_peer.close()
        loop.add(one.fileno(), partial(replace, other))
        loop.add(other.fileno(), partial(replace, one))
        loop.run()
        loop.close()
    assert heard == [select.EPOLLOUT]
