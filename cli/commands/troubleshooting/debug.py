"""`rostra debug`: collects an agent's state, metrics and logs in one directory, for a bug report."""

import json
import os
import shutil
import tarfile
import tempfile
import threading
import time
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from itertools import count
from pathlib import Path

from rostra.cli.api import path
from rostra.cli.command import Call, Command, Flag
from rostra.cli.errors import Failed, UsageError, failing_on_os_error
from rostra.cli.output import note, say
from rostra.cli.stop_signals import unwinding_on_stop
from rostra.cli.streams import is_stream, output_file, teller

#: Size limit of the captured log.
LOG_BYTES_MAX = 64 << 20
#: The agent's endpoints, by their name in -capture. Consul 1.8 says "cluster" for "members".
_PAGES = {"agent": "self", "metrics": "metrics", "members": "members", "cluster": "members", "host": "host"}
_TARGETS = (*_PAGES, "logs")
_DURATION_MAX_S = 24 * 3600


def _debug(call: Call) -> int:
    dated = time.strftime("rostra-debug-%Y%m%dT%H%M%SZ", time.gmtime())
    output = call["output"] or dated
    if is_stream(output):
        with (
            unwinding_on_stop(),
            failing_on_os_error(output),
            output_file(output, is_binary=True) as stream,
            tempfile.TemporaryDirectory() as parent,
        ):
            missing = _collect(call, Path(parent, dated), note)
            with tarfile.open(fileobj=stream, mode="w|gz") as tar:
                tar.add(Path(parent, dated), dated)
    else:
        directory = Path(output)
        archive = Path(f"{directory}.tar.gz")
        if call["archive"] and os.path.lexists(archive):
            raise Failed(f"{archive} already exists; choose another name with -output")
        missing = _collect(call, directory, say)
        if call["archive"]:
            _archive(directory, archive)
        output = archive if call["archive"] else directory
    values = "all KV keys and values" if call["state"] else "no KV values"
    teller(str(output))(f"Saved to {output}: it contains {values}, and no unencrypted cluster secrets")
    return 1 if missing else 0


def _collect(call: Call, directory: Path, tell: Callable[[str], None]) -> int:
    """Create the directory with its files. Return how many of them are incomplete."""
    seconds = _duration(call)
    targets = _targets(call)
    client = call.client
    missing = 0
    client.get(path("agent", "self"))  # fail before creating the directory
    try:
        directory.mkdir(mode=0o700)
    except OSError as e:
        raise Failed(f"cannot create the directory {directory}: {e.strerror}; choose another with -output") from e

    def keep(name: str, pieces: Iterable[bytes]) -> None:
        nonlocal missing
        try:
            with open(os.open(directory / name, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "wb") as file:
                for piece in pieces:
                    file.write(piece)
        except Failed as e:
            missing += 1
            note(f"{name} is incomplete: {e}")
        except OSError as e:
            raise Failed(f"cannot write {directory / name}: {e.strerror}") from e

    for page in dict.fromkeys(page for target, page in _PAGES.items() if target in targets):
        keep(f"{page}.json", _page(call, page))
    if call["state"]:
        missing_before = missing
        is_complete = False
        with unwinding_on_stop():
            try:
                keep("state.snap", client.follow(path("snapshot")))
                is_complete = missing == missing_before
            finally:
                if not is_complete:  # a part of a snapshot is of no use
                    (directory / "state.snap").unlink(missing_ok=True)
    until = time.monotonic() + seconds
    stopped = threading.Event()
    with ThreadPoolExecutor(1) as pool:
        interval_s = call["interval"] if "metrics" in targets else None
        samples = pool.submit(_sample_metrics, call, keep, interval_s, until, stopped) if interval_s else None
        try:
            if "logs" in targets:
                tell(f"Following the log for {seconds:g} s")
                log = client.follow(path("agent", "monitor"), {"loglevel": "debug"}, until=until)
                keep("agent.log", _at_most(LOG_BYTES_MAX, log))
            if samples:
                samples.result()
        finally:
            stopped.set()
    return missing


def _duration(call: Call) -> float:
    seconds = next(call[name] for name in ("duration", "since", "seconds") if call[name] is not None)
    if seconds > _DURATION_MAX_S:
        raise UsageError("the duration must be at most 24h")
    if call["interval"] is not None and not 1 <= call["interval"] <= seconds:
        raise UsageError(f"-interval must be at least 1s, and at most the duration ({seconds:g}s)")
    return float(seconds)


def _targets(call: Call) -> set[str]:
    for target in call["capture"]:
        if target == "pprof":
            raise UsageError("-capture=pprof is not supported: there is no Go profiler; capture metrics and logs")
        if target not in _TARGETS:
            raise UsageError(f'-capture: "{target}" must be one of {", ".join(_TARGETS)}')
    return set(call["capture"] or _TARGETS)


def _sample_metrics(
    call: Call, keep: Callable[[str, Iterable[bytes]], None], interval_s: float, until: float, stopped: threading.Event
) -> None:
    began = time.monotonic()
    for number in count(1):
        due = began + number * interval_s
        if due > until + interval_s / 10 or stopped.wait(due - time.monotonic()):  # the last one may be due at the end
            return
        keep(f"metrics-{number}.json", _page(call, "metrics"))


def _archive(directory: Path, archive: Path) -> None:
    """Replace the directory with a compressed archive that only its owner can read."""
    try:
        fd = os.open(archive, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
        with open(fd, "wb") as file, tarfile.open(fileobj=file, mode="w:gz") as tar:
            tar.add(directory, directory.name)
        shutil.rmtree(directory)
    except OSError as e:
        raise Failed(f"cannot write {archive}: {e.strerror}; the files are in {directory}") from e


def _page(call: Call, name: str) -> Iterable[bytes]:
    yield json.dumps(call.client.get(path("agent", name)), indent=2).encode()


def _at_most(size: int, pieces: Iterable[bytes]) -> Iterable[bytes]:
    for piece in pieces:
        yield piece[:size]
        size -= len(piece)
        if size <= 0:
            return


COMMANDS = {
    "": Command(
        "debug [options]",
        "Collect an agent's state, metrics and logs in a directory, for a bug report",
        _debug,
        (
            Flag("output", "Directory to create, or - for an archive on stdout. Default: rostra-debug-TIMESTAMP."),
            Flag("state", "Also save a snapshot of the cluster's state. It contains all KV keys and values.", "switch"),
            Flag("seconds", "How many seconds to record the log.", "whole", 10),
            Flag("duration", "How long to record the log, such as 2m. At most 24h. Overrides -seconds.", "duration"),
            Flag("since", "The same as -duration.", "duration"),
            Flag("interval", "Also save the metrics at this interval, as metrics-1.json and so on.", "duration"),
            Flag("capture", "Capture only this target: agent, host, members, metrics or logs.", "texts"),
            Flag("archive", "Write OUTPUT.tar.gz instead of a directory.", "switch"),
        ),
        http_flags="agent",
        example="rostra debug -duration=1m -interval=10s -archive",
    )
}
