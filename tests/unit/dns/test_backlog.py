"""Who is answered while a socket fills."""

from rostra.dns.backlog import SHARE, WINDOW_S, Backlog


class Filling:
    def __init__(self) -> None:
        self.fill = self.now = 0.0
        self.backlog = Backlog(lambda: self.fill, lambda: self.now)

    def window(self, fill: float, senders: str) -> str:
        """Those that are answered, of the datagrams of one window."""
        self.fill, self.now = fill, self.now + WINDOW_S * 2
        return "".join(filter(self.backlog.admits, senders))


def test_a_sender_is_not_limited_while_the_socket_is_at_most_half_full() -> None:
    assert Filling().window(0.5, "a" * 1000) == "a" * 1000


def test_from_half_full_until_empty_each_sender_has_its_share_of_each_window() -> None:
    socket = Filling()
    for fill in (0.6, 0.01):
        assert socket.window(fill, "a" * 100 + "bab") == "a" * SHARE + "bb"
    assert socket.window(0.0, "a" * 100) == "a" * 100
    assert socket.window(0.4, "a" * 100) == "a" * 100
