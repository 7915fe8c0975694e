"""`rostra debug`: what somebody needs who has to find out what is wrong, in one directory."""

from __future__ import annotations

import json
import os
import time
from collections.abc import Iterable
from pathlib import Path

from rostra.cli.api import path
from rostra.cli.command import Call, Command, Flag
from rostra.cli.errors import Failed
from rostra.cli.output import note, say

#: Of the log: it may be written faster than anybody reads it.
LOG_BYTES_MAX = 64 << 20
_PAGES = ("self", "metrics", "members", "host")


def _debug(call: Call) -> int:
    directory = Path(call["output"] or time.strftime("rostra-debug-%Y%m%dT%H%M%SZ", time.gmtime()))
    seconds, client, missing = call["seconds"], call.client, 0
    client.get(path("agent", "self"))  # without an agent there is no directory either
    try:
        directory.mkdir(mode=0o700)
    except OSError as e:
        raise Failed(f"cannot make the directory {directory}: {e.strerror}; name another with -output") from e

    def keep(name: str, pieces: Iterable[bytes]) -> None:
        nonlocal missing
        try:
            with open(os.open(directory / name, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "wb") as file:
                for piece in pieces:
                    file.write(piece)
        except Failed as e:
            missing += 1
            note(f"{name} is not whole: {e}")
        except OSError as e:
            raise Failed(f"cannot write {directory / name}: {e.strerror}") from e

    for page in _PAGES:
        keep(f"{page}.json", _page(call, page))
    if call["state"]:
        keep("state.snap", client.follow(path("snapshot")))
    say(f"Following the log for {seconds} s")
    until = time.monotonic() + seconds
    log = client.follow(path("agent", "monitor"), {"loglevel": "debug"}, until=until)
    keep("agent.log", _at_most(LOG_BYTES_MAX, log))
    values = "every key of the store with its value" if call["state"] else "no value of the store"
    say(f"Saved to {directory}: it holds {values}, and no secret of the cluster in plain")
    return 1 if missing else 0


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
        "Saves the agent's figures and some seconds of the log to a directory, and the whole state if asked to.",
        _debug,
        (
            Flag("output", "Directory to make; default: rostra-debug- and the time."),
            Flag("state", "Save a snapshot of the whole state, too: it has every key with its value.", "switch"),
            Flag("seconds", "How long to follow the log.", "whole", 10),
        ),
        reach="agent",
        takes=0,
    )
}
