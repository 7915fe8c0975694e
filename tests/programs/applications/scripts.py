"""Draw scripts for HTTP exchanges. A script says what each end sends, when it pauses, and how the exchange ends."""

from collections.abc import Mapping, Sequence
from random import Random
from typing import NamedTuple

SAFE_METHODS = ("GET", "OPTIONS")
#: With the test's small socket buffers, the larger ones fill those buffers, and the largest also fills Envoy's.
SIZES = (10, 70_000, 200_000, 400_000, 700_000, 2_600_000)
ERRORS = (500, 502, 503, 504)

COMPLETE = "complete"
CRASH = "the handler crashes before its response"
ABORT = "the handler crashes within its response"
EARLY = "the handler responds, and then reads the body"
HALF_CLOSE = "the client shuts down its sending side after the request"
NO_WAIT = "the client leaves right after the request"
LEAVES_UPLOAD = "the client leaves within its request"
LEAVES_WAITING = "the client leaves while the handler works"
LEAVES_DOWNLOAD = "the client leaves within the response"
SERVER_ENDS_TUNNEL = "the server sends last on a WebSocket, and closes"
CLIENT_ENDS_TUNNEL = "the client sends last on a WebSocket, and closes"
TUNNELS = (SERVER_ENDS_TUNNEL, CLIENT_ENDS_TUNNEL)

_TRANSFERS = ("client writes", "server reads", "server writes", "client reads")
_PLACES = ("idle connection", "request head", "handler", *_TRANSFERS)
#: Where an exchange can be slow, by its ending. A set of scripts has each ending with each of its places.
PLACES = {
    COMPLETE: _PLACES,
    CRASH: ("handler", "server reads", "idle connection"),
    ABORT: ("server writes", "client reads"),
    EARLY: ("client writes", "server reads"),
    HALF_CLOSE: ("handler",),
    NO_WAIT: ("server reads",),
    LEAVES_UPLOAD: ("client writes",),
    LEAVES_WAITING: ("handler",),
    LEAVES_DOWNLOAD: ("client reads",),
    SERVER_ENDS_TUNNEL: ("handler", "client reads"),
    CLIENT_ENDS_TUNNEL: ("client writes", "server reads"),
}


class Pause(NamedTuple):
    """A time that one end spends waiting. In a transfer, it is divided evenly among `count` pauses."""

    total_s: float = 0
    count: int = 1


class Script(NamedTuple):
    ending: str = COMPLETE
    method: str = "GET"
    #: "keep-alive", "close" or "HTTP/1.0".
    client: str = "keep-alive"
    accept: str = "*/*"
    upload_bytes: int = 0
    #: "length" or "chunks".
    upload_framing: str = "length"
    status: int = 200
    download_bytes: int = 10
    #: "length", "chunks" or "close".
    download_framing: str = "length"
    #: Whether the server sends `Connection: close`, and closes after its response.
    server_closes: bool = False
    #: Whether an end that crashes or leaves resets its connection.
    resets: bool = False
    pauses: Mapping[str, Pause] = {}

    def pause(self, place: str) -> Pause:
        return self.pauses.get(place, Pause())

    def __str__(self) -> str:
        changed = [f"{name}={value!r}" for name, value, usual in zip(self._fields, self, Script()) if value != usual]
        return f"Script({', '.join(changed)})"


def draw_scripts(random: Random, pauses_s: Sequence[float]) -> list[Script]:
    """Return a script for each ending and each place at which it can be slow. The usual two places get every pause."""
    found = [_draw(random, ending, place, pauses_s) for ending, places in PLACES.items() for place in places]
    return found + [_draw(random, COMPLETE, place, [one]) for place in ("handler", "client reads") for one in pauses_s]


def draw_failures(random: Random) -> list[Script]:
    """Return a quick script for each way in which a handler can fail, with the status 500 first."""
    failures = [*(Script(status=status) for status in ERRORS), Script(CRASH), Script(ABORT)]
    return [one._replace(method=random.choice(("GET", "POST")), resets=random.random() < 0.5) for one in failures]


def _draw(random: Random, ending: str, place: str, pauses_s: Sequence[float]) -> Script:
    if ending == CRASH:  # the handler may run twice
        pauses_s = [pause_s / 2 for pause_s in pauses_s]
    pauses = {random.choice(PLACES[ending]): Pause(random.choice((0, 0.1, 1.2)))}
    pauses[place] = Pause(random.choice(pauses_s), random.choice((1, 4, 12)) if place in _TRANSFERS else 1)
    if ending in TUNNELS:
        return Script(ending, upload_bytes=random.choice(SIZES), download_bytes=random.choice(SIZES), pauses=pauses)
    has_body = ending == EARLY or place in ("client writes", "server reads") or random.random() < 0.25
    client = "keep-alive" if "idle connection" in pauses else random.choice(("keep-alive", "close", "HTTP/1.0"))
    framings = ("length",) if client == "HTTP/1.0" else ("length", "chunks")
    script = Script(
        ending,
        method=random.choice(("POST", "PUT", "GET") if has_body else ("GET", "GET", "OPTIONS", "POST", "DELETE")),
        client=client,
        accept=random.choice(("*/*", "*/*", "text/event-stream")),
        upload_bytes=random.choice(SIZES) * has_body,
        upload_framing=random.choice(framings) if has_body else "length",
        status=random.choice((200, 200, 200, 200, 200, 404, 429, *ERRORS)),
        download_bytes=random.choice(SIZES[2:] if place == "client reads" else SIZES),
        download_framing=random.choice((*framings, "close")),
        server_closes=random.random() < 0.3,
        resets=random.random() < 0.5,
        pauses=pauses,
    )
    if ending == EARLY and "server reads" in pauses:
        # A proxy would reuse the connection while the handler still reads, and another exchange would wait for it.
        script = script._replace(server_closes=True)
    if ending == EARLY:  # a large response would wait for the client to read, and the client for the server
        return script._replace(download_bytes=10, download_framing=random.choice(framings))
    if ending == NO_WAIT:  # a reset would discard the request's unsent part on any path
        return script._replace(resets=False)
    return script
