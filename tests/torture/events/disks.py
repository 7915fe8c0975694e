"""Slow, hung and full disks."""

import contextlib
import errno

from tests.torture.events.injection import ANY_HOST, ANY_SERVER, Injection, kind
from tests.torture.fleet import CLIENTS, FleetHost
from tests.torture.reach import Part


@kind("slow disk", (*ANY_SERVER, *CLIENTS), (10, 25), weight=2, suits_last_release=False)
def slow_disk(event: Injection) -> str:
    delay_ms = event.rng.choice((100, 400, 1000))
    return f"{_delay_syncs(event, delay_ms)} syncs took {delay_ms} ms"


@kind("hung disk", (*ANY_SERVER, *ANY_SERVER, *CLIENTS), (15, 30), weight=4, suits_last_release=False)
def hung_disk(event: Injection) -> str:
    return f"{_delay_syncs(event, 3_600_000)} syncs hung"


@kind("full disk", ANY_HOST, (8, 25), weight=2)
def full_disk(event: Injection) -> None:
    host = event.host
    with event.turn("disk"):
        _touch(event)
        host.fill_disk()
        try:
            event.prove("a write finds no space", lambda: _use_up_disk(host), 0)
            event.hold()
        finally:
            host.free_disk()
            (host.data_dir / "filler").unlink(missing_ok=True)


def _touch(event: Injection) -> None:
    event.touch(Part.DISK | Part.SERVER if event.host.is_server else Part.DISK)


def _delay_syncs(event: Injection, delay_ms: int) -> int:
    """Return the number of syncs that were delayed."""
    disk = event.host.disk
    with event.turn("disk"):
        _touch(event)
        disk.slow(delay_ms)
        with event.sick_server() if delay_ms > event.for_s * 1000 else contextlib.nullcontext():
            event.hold()
        delayed = disk.disturbed_syncs()
        disk.normal()
    return event.prove("a sync was delayed", lambda: delayed, 0)


def _use_up_disk(host: FleetHost) -> bool:
    """Use any pages that the agent has just freed, and return whether the disk is full."""
    try:
        (host.data_dir / "filler").write_bytes(bytes(64 << 20))
    except OSError as e:
        return e.errno == errno.ENOSPC
    return False
