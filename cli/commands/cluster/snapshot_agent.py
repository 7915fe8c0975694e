"""`rostra snapshot agent`: saves snapshots into a directory on a schedule, and removes the oldest ones.

The next save is scheduled from the newest file, so a restart causes no extra snapshot. Failed saves are retried
indefinitely. Files with other names are never touched. If the command of -after-save fails, only that command is
retried: further snapshots would displace the older ones, just when those are not copied elsewhere.
"""

import os
import signal
import subprocess
import time
from contextlib import suppress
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
#: The time limit of the command of -after-save, and the exit status if that command fails.
AFTER_SAVE_S = 3600.0
AFTER_SAVE_STATUS = 2

#: Without `pipefail`, `gpg | rclone` would upload an empty file and succeed. Debian's sh lacks that option.
_SHELL = ("bash", "-o", "pipefail", "-c")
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


def save(client: Client, directory: Path, retain: int) -> Path:
    """Save a snapshot, delete old snapshots, and return the new file. Raises Failed.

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
    return file


def run_after_save(command: str, file: Path) -> str:
    """Run a shell command with the snapshot as its standard input. Return why it has failed, or ""."""
    if not command:
        return ""
    environment = os.environ | {"ROSTRA_SNAPSHOT": str(file.absolute()), "ROSTRA_SNAPSHOT_NAME": file.name}
    try:
        with file.open("rb") as snapshot:
            child = subprocess.Popen([*_SHELL, command], stdin=snapshot, env=environment, process_group=0)
        try:
            status = child.wait(AFTER_SAVE_S)
        except BaseException:
            os.killpg(child.pid, signal.SIGKILL)
            child.wait()
            raise
        reason = f"was stopped by signal {-status}" if status < 0 else f"exited with status {status}"
    except subprocess.TimeoutExpired:
        return f"{file.name} was saved, but the command of -after-save did not end within {AFTER_SAVE_S:g} s"
    except OSError as e:
        return f"{file.name} was saved, but the command of -after-save could not start: {e}"
    return f"{file.name} was saved, but the command of -after-save {reason}" if status else ""


def run(call: Call) -> int:
    """Save snapshots until a signal arrives, or once with `-interval=0`."""
    directory = Path(call["local-path"])
    if not directory.is_dir():
        _report(call, "the snapshot was not saved: its directory does not exist")
        raise Failed(f"-local-path={directory}: there is no such directory")
    if call["while-leading"] and call["interval"]:
        raise UsageError("-while-leading is for -interval=0: it checks the leader only once")
    if call["while-leading"] and (leader := _leader(call.client)) != call["while-leading"]:
        say(f"Skipped: the leader is {leader}, and only the leader saves")
        _report(call, "")
        return 0
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        for left in directory.glob(f".{_OURS}.*"):  # partial files of a killed run
            left.unlink(missing_ok=True)
        if call["interval"]:
            _keep_saving(call, directory)
        if problem := _hand_over(call, _reported_save(call, directory)):
            raise Failed(f"Error: {problem}", AFTER_SAVE_STATUS)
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


def _keep_saving(call: Call, directory: Path) -> None:
    backoff = Backoff(RETRY_MIN_S, RETRY_MAX_S, jitter=NO_JITTER)
    while True:
        time.sleep(due_in(directory, call["interval"], time.time()))
        try:
            file = _reported_save(call, directory)
        except Failed as e:
            retry_s = backoff.next_s()
            note(f"Error saving snapshot, retrying in {retry_s:g} s: {e}")
            time.sleep(retry_s)
            continue
        backoff.reset()
        while problem := _hand_over(call, file):
            note(f"Error: {problem}")
            if (retry_s := backoff.next_s()) >= due_in(directory, call["interval"], time.time()):
                break
            time.sleep(retry_s)
        backoff.reset()


def _reported_save(call: Call, directory: Path) -> Path:
    try:
        return save(call.client, directory, call["retain"])
    except Failed as e:
        _report(call, f"the snapshot was not saved: {e}")
        raise


def _hand_over(call: Call, file: Path) -> str:
    problem = run_after_save(call["after-save"], file)
    _report(call, problem)
    return problem


def _report(call: Call, error: str) -> None:
    """Tell the agent, which shows an error as a condition. It may be down, or be Consul or an older release."""
    result = {"Directory": os.path.abspath(call["local-path"]), "Error": error}
    with suppress(Failed):
        call.client.with_token(call.client.secret).put(path("agent", "backup-result"), result)  # without -datacenter


COMMANDS = {
    "agent": Command(
        "snapshot agent [options]",
        "Save snapshots on a schedule",
        run,
        (
            Flag("interval", "How often to save; 0 saves once and exits. Default: 1h.", "duration", 3600.0),
            Flag("retain", "How many snapshots to keep; 0 keeps all. Default: 30.", "whole", 30),
            Flag("local-path", "Directory for the snapshots. Default: the current directory.", default="."),
            Flag("after-save", "Shell command to run after each save, such as an upload.", default=""),
            Flag("while-leading", "Save only if the server at this IP is the leader. Needs -interval=0.", default=""),
        ),
        http_flags="server",
        text="""
Each snapshot is verified as by `snapshot save`, and is named rostra-TIME.snap. Files with other names are never
removed. A failed save is retried unless -interval=0. If a timer on every server runs it with -interval=0
-while-leading=IP, only the leader saves, so backups continue after the loss of a host.

The command of -after-save runs in bash with pipefail, for an hour at most. It gets the snapshot as its standard input,
its path in ROSTRA_SNAPSHOT, and its file name in ROSTRA_SNAPSHOT_NAME. If it fails, the snapshot stays, and the command
is retried until the next snapshot is due. With -interval=0, the exit status is then 2. The agent shows each failure as
a condition.""",
        example="rostra snapshot agent -local-path=/var/backups/rostra -interval=1h -retain=30",
    ),
}
