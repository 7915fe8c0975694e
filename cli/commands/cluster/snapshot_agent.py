"""`rostra snapshot agent`: saves snapshots into a directory on a schedule, and removes the oldest ones.

The next save is scheduled from the newest file, so a restart causes no extra snapshot. Failed saves are retried
indefinitely. Files with other names are never touched.
"""

import signal
import time
from pathlib import Path

from rostra.cli.api import Client, path
from rostra.cli.command import Call, Command, Flag
from rostra.cli.errors import Failed, UsageError, failing
from rostra.cli.output import flush, note, say
from rostra.runtime.concurrency.backoff import NO_JITTER, Backoff
from rostra.wire.errors import RostraError
from rostra.wire.values.address import split_host_port

#: The first delay before a failed save is retried.
RETRY_MIN_S = 5.0
#: The longest such delay.
RETRY_MAX_S = 300.0

_NAME = "rostra-%Y%m%dT%H%M%SZ.snap"
_OURS = f"rostra-{'[0-9]' * 8}T{'[0-9]' * 6}Z.snap"


def snapshots(directory: Path) -> list[Path]:
    """Return the snapshots that this command has saved in the directory, oldest first."""
    return sorted(directory.glob(_OURS))


def due_in(directory: Path, interval_s: float, now_s: float) -> float:
    """Return the seconds until the next snapshot is due.

    Snapshots that are dated in the future are ignored, because the clock was set back since.
    """
    times = (file.stat().st_mtime for file in snapshots(directory))
    return max([0.0, *(at_s + interval_s - now_s for at_s in times if at_s <= now_s)])


def save(client: Client, directory: Path, retain: int) -> None:
    """Save a snapshot, and delete old snapshots. Raises Failed.

    `retain` is the number of snapshots to keep, or 0 to keep all. Snapshots that are dated in the future are kept
    in addition, so that they never displace the new one.
    """
    from rostra.server.backup import verify

    file = directory / time.strftime(_NAME, time.gmtime())
    try:
        found = verify.save(file, client.follow(path("snapshot")))
        say(f"Saved and verified snapshot to index {found.origin.at_index}: {file}, {found.bytes} bytes")
        dated = [one for one in snapshots(directory) if one <= file]
        for old in dated[:-retain] if retain else ():
            old.unlink(missing_ok=True)
            say(f"Removed {old}")
    except (RostraError, OSError) as e:
        raise Failed(f"{file}: {e}") from None
    flush()


def run(call: Call) -> int:
    """Save snapshots until a signal arrives, or once with `-interval=0`."""
    directory = Path(call["local-path"])
    if not directory.is_dir():
        raise Failed(f"-local-path={directory}: there is no such directory")
    if call["while-leading"] and call["interval"]:
        raise UsageError("-while-leading is for -interval=0: it checks the leader only once")
    if call["while-leading"] and (leader := _leader(call.client)) != call["while-leading"]:
        say(f"Skipped: the leader is {leader}, and only the leader saves")
        return 0
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        for left in directory.glob(f".{_OURS}.*"):  # partial files of a killed run
            left.unlink(missing_ok=True)
        if call["interval"]:
            _keep_saving(call.client, directory, call["interval"], call["retain"])
        save(call.client, directory, call["retain"])
    except KeyboardInterrupt:
        if not call["interval"]:
            raise  # the one snapshot may be missing
    return 0


def _leader(client: Client) -> str:
    """Return the host part of the leader's address. Raises Failed if there is no leader."""
    with failing("Error querying the leader"):
        address = str(client.get(path("status", "leader")))
    if not address:
        raise Failed("No cluster leader: nothing was saved")
    return split_host_port(address)[0]


def _keep_saving(client: Client, directory: Path, interval_s: float, retain: int) -> None:
    backoff = Backoff(RETRY_MIN_S, RETRY_MAX_S, jitter=NO_JITTER)
    while True:
        time.sleep(due_in(directory, interval_s, time.time()))
        try:
            save(client, directory, retain)
            backoff.reset()
        except Failed as e:
            retry_s = backoff.next_s()
            note(f"Error saving snapshot, retrying in {retry_s:g} s: {e}")
            time.sleep(retry_s)


COMMANDS = {
    "agent": Command(
        "snapshot agent [options]",
        "Save snapshots on a schedule",
        run,
        (
            Flag("interval", "How often to save; 0 saves once and exits. Default: 1h.", "duration", 3600.0),
            Flag("retain", "How many snapshots to keep; 0 keeps all. Default: 30.", "whole", 30),
            Flag("local-path", "Directory for the snapshots. Default: the current directory.", default="."),
            Flag("while-leading", "Save only if the server at this IP is the leader. Needs -interval=0.", default=""),
        ),
        http_flags="server",
        text="""
Each snapshot is verified as by `snapshot save`, and is named rostra-TIME.snap. Files with other names are never
removed. A failed save is retried unless -interval=0. If a timer on every server runs it with -interval=0
-while-leading=IP, only the leader saves, so backups continue after the loss of a host.""",
        example="rostra snapshot agent -local-path=/var/backups/rostra -interval=1h -retain=30",
    ),
}
