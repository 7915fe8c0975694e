"""Who is answered while a socket overflows."""

from rostra.dns.load_shedding import OVERFLOWS, SHARE, WINDOW_S, Backlog

MANY = "a" * 100


class Socket:
    def __init__(self) -> None:
        self.waiting, self.lost, self.now = 0, 7, 0.0
        self.backlog = Backlog(lambda: (self.waiting, self.lost), lambda: self.now)

    def window(self, senders: str = MANY, *, waiting: int = 1, lost: int = 0, after_s: float = 2 * WINDOW_S) -> str:
        """Those that are answered, of the datagrams of one window."""
        self.waiting, self.lost, self.now = waiting, self.lost + lost, self.now + after_s
        return "".join(filter(self.backlog.admits, senders))

    def flooded(self) -> "Socket":
        for _ in range(5 * OVERFLOWS):
            self.window(lost=1)
        return self


def test_what_fits_in_the_socket_is_answered_however_long_it_is_full() -> None:
    socket = Socket()
    assert {socket.window(waiting=1 << 20) for _ in range(1000)} == {MANY}


def test_bursts_that_overflow_now_and_then_lose_nothing_more() -> None:
    socket = Socket()
    assert {socket.window(lost=1000, after_s=0.2) for _ in range(100)} == {MANY}


def test_in_a_flood_each_sender_has_its_share_of_each_window_until_the_socket_is_empty() -> None:
    socket = Socket().flooded()
    for _ in range(2):
        assert socket.window(MANY + "bab") == "a" * SHARE + "bb"
    assert socket.window(waiting=0) == MANY
    assert socket.window() == MANY


def test_a_flood_that_goes_on_is_known_by_its_next_overflow_and_one_that_has_ended_is_forgotten() -> None:
    socket = Socket().flooded()
    socket.window(waiting=0)
    assert socket.window(lost=1) == "a" * SHARE
    socket.window(waiting=0)
    assert socket.window(lost=1, after_s=2.0) == MANY
