"""Load shedding on a socket that overflows."""

from rostra.dns.load_shedding import OVERFLOWS, SHARE, WINDOW_S, Backlog

MANY = "a" * 100


class Socket:
    def __init__(self) -> None:
        self.waiting = 0
        self.lost = 7
        self.now = 0.0
        self.backlog = Backlog(lambda: (self.waiting, self.lost), lambda: self.now)

    def window(self, senders: str = MANY, *, waiting: int = 1, lost: int = 0, after_s: float = 2 * WINDOW_S) -> str:
        """Those that are answered, of the datagrams of one window."""
        self.waiting = waiting
        self.lost = self.lost + lost
        self.now = self.now + after_s
        return "".join(filter(self.backlog.admits, senders))

    def flooded(self) -> Socket:
        for _ in range(5 * OVERFLOWS):
            self.window(lost=1)
        return self


def test_nothing_is_shed_without_overflow() -> None:
    socket = Socket()
    assert {socket.window(waiting=1 << 20) for _ in range(1000)} == {MANY}


def test_occasional_overflows_do_not_start_shedding() -> None:
    socket = Socket()
    assert {socket.window(lost=1000, after_s=0.2) for _ in range(100)} == {MANY}


def test_flood_limits_each_sender_until_the_socket_is_empty() -> None:
    socket = Socket().flooded()
    for _ in range(2):
        assert socket.window(MANY + "bab") == "a" * SHARE + "bb"
    assert socket.window(waiting=0) == MANY
    assert socket.window() == MANY


def test_shedding_resumes_for_an_ongoing_flood_but_not_after_it() -> None:
    socket = Socket().flooded()
    socket.window(waiting=0)
    assert socket.window(lost=1) == "a" * SHARE
    socket.window(waiting=0)
    assert socket.window(lost=1, after_s=2.0) == MANY
