"""Faults of a host's resolver, log reader and clock."""

import time
from email.utils import parsedate_to_datetime

from tests.support.processes import eventually
from tests.torture.events.injection import ANY_HOST, Injection, kind
from tests.torture.fleet import CLIENTS, OPERATOR_S, FleetHost
from tests.torture.reach import Part

HOUR_S = 3600
DAY_S = 24 * HOUR_S
#: These pass a time zone, the life of a leaf, the intermediate's renewal, and the life of a node's certificate.
JUMPS_S = (2 * HOUR_S, 4 * DAY_S, 340 * DAY_S, 400 * DAY_S)
#: More names than a default thread pool has threads.
SLOW_NAMES = 40


@kind("silent resolver", CLIENTS, (8, 15))
def silence_resolver(event: Injection) -> str:
    """Drop a host's DNS queries while it checks many names. It touches nothing: the other checks use `localhost`."""
    host = event.host
    checks = [{"TCP": f"db{n}.example.test:1", "Interval": "2s", "Timeout": "4s"} for n in range(SLOW_NAMES)]
    with event.turn("services"):
        host.name_server.dropped = 0
        host.name_server.is_silent = True
        try:
            _put(host, "/v1/agent/service/register", {"Name": "slow-names", "Checks": checks})
            event.hold()
            _put(host, "/v1/agent/service/deregister/slow-names")
        finally:
            host.name_server.is_silent = False
    event.prove("the name server got a query", lambda: host.name_server.dropped, 0)
    return f"{host.name_server.dropped} queries"


@kind("blocked log", ANY_HOST, (8, 25))
def block_log(event: Injection) -> None:
    """Fill a host's log pipe, and give its agent something to log. It touches nothing."""
    host = event.host
    marker = f"marker-{event.rng.getrandbits(32)}"
    with event.turn("services"):
        host.log_pipe.block()
        try:
            _put(host, "/v1/agent/check/register", {"Name": marker, "TTL": "1h", "Status": "passing"})
            _put(host, f"/v1/agent/check/warn/{marker}")
            _put(host, f"/v1/agent/check/deregister/{marker}")
            event.hold()
            event.prove("the pipe is full", lambda: host.log_pipe.is_full() and marker not in host.said(), 0)
        finally:
            host.log_pipe.unblock()


@kind("wrong clock", ANY_HOST, (5, 20), weight=2)
def shift_clock(event: Injection) -> str:
    """Shift a host's wall clock. Its peers may refuse its certificates, and it theirs."""
    host = event.host
    offset_s = event.rng.choice((1, -1)) * event.rng.choice(JUMPS_S)

    def is_shifted() -> bool:
        date = parsedate_to_datetime(host.request("GET", "/v1/agent/version", timeout_s=2).headers["Date"])
        return abs(date.timestamp() - time.time() - offset_s) < 60

    event.touch(Part.NETWORK | Part.SERVER | Part.PROXIES)
    host.clock.shift(offset_s)
    try:
        event.prove("the agent's Date header shows it", is_shifted)
        event.hold()
    finally:
        host.clock.shift(0)
    return f"by {offset_s / HOUR_S:+g} h"


def _put(host: FleetHost, path: str, body: object = None) -> None:
    """Repeat a request to the local agent. After a crash, it may find that its object is already gone."""
    eventually(f"PUT {path}", lambda: host.ask("PUT", path, body).status in (200, 404), OPERATOR_S, every_s=0.5)
