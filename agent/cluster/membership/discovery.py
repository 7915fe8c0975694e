"""Looks up server addresses for the `exec=` and `provider=` entries of `retry_join`.

Each lookup runs a child process that prints addresses. Cloud lookups (`agent/cluster/clouds.py`) use a child process
too, because cloud SDKs are large, block, and cannot be cancelled. Lookups run only while the agent searches for
servers, at intervals that double up to `retry_interval`. After a failed lookup, the previous addresses stay in use. A
failure is logged only if its reason differs from the previous one.
"""

import asyncio
import json
import os
import pwd
import random
import re
import signal
import sys
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from subprocess import DEVNULL, PIPE
from typing import Any

from msgspec import Struct

from rostra.agent.cluster.clouds import PAGE_SIZE
from rostra.agent.settings.joins import JoinSource
from rostra.runtime.concurrency.backoff import NO_JITTER, Backoff
from rostra.runtime.concurrency.tasks import Tasks, wait_at_most
from rostra.runtime.observability import log as logging

log = logging.get("join")

LOOKUP_S = 60.0
#: How long a search waits for the lookups that it starts. Later results serve the next search.
WAIT_S = 2.0
FIRST_PAUSE_S = 2.0
OUTPUT_BYTES_MAX = 4 << 20
#: A search tries this many addresses of an entry. Any agent can name the servers, so a sample is enough.
ADDRESSES_MAX = 256
#: The requests per second of a whole fleet for one entry. EC2 allows an account 20.
CLOUD_REQUEST_RATE = 10
#: `nogroup`, for a user that the system does not list.
NO_GROUP = 65534
CLOUD_COMMAND = (sys.executable, "-P", "-m", "rostra.agent.cluster.clouds")
_ADDRESS = re.compile(r"[\w.-]{1,253}(:\d{1,5})?|[\da-fA-F:.]{2,45}|\[[\da-fA-F:.]{2,45}\](:\d{1,5})?", re.ASCII)


class LookupFailed(Exception):
    """A failed lookup. The message quotes no free text from a program or a cloud, which might contain credentials."""


class _State(Struct):
    backoff: Backoff
    addresses: Sequence[str] = ()
    failure: str = ""
    due_at: float = 0.0
    task: asyncio.Task[None] | None = None


class Discovery:
    """Caches the addresses of each `retry_join` entry. Stopping `tasks` cancels running lookups."""

    def __init__(self, tasks: Tasks, interval_s: float, *, now: Callable[[], float] = time.monotonic) -> None:
        self._tasks = tasks
        self._interval_s = interval_s
        self._now = now
        self._states: dict[JoinSource, _State] = {}
        self._fleet = 0
        self._search_began_at = now()
        self._turn = random.random()  # noqa: S311 - this agent's position in the fleet's first round of lookups

    def begin_search(self, fleet: int) -> None:
        """Note that the agent has lost its server. So may all `fleet` nodes, which must share the cloud's quota."""
        self._fleet = fleet
        self._search_began_at = self._now()

    def _round_s(self, source: JoinSource, state: _State) -> float:
        """Return the time in which the cloud's quota allows one lookup by each node."""
        pages = 1 + len(state.addresses) // PAGE_SIZE
        return self._fleet * pages / CLOUD_REQUEST_RATE if source.provider else 0.0

    async def addresses(self, sources: Sequence[JoinSource]) -> list[str]:
        """Return the latest addresses of these entries, after starting the lookups that are due."""
        states = self._states = {
            source: self._states.get(source) or _State(Backoff(FIRST_PAUSE_S, self._interval_s, jitter=NO_JITTER))
            for source in sources
        }
        started = []
        for source, state in states.items():
            turn_at = self._search_began_at + self._turn * self._round_s(source, state)
            if (state.task is None or state.task.done()) and self._now() >= max(state.due_at, turn_at):
                state.task = self._tasks.start("look up servers", self._refresh(source, state))
                started.append(state.task)
        if started:
            await asyncio.wait(started, timeout=WAIT_S)
        return [address for state in states.values() for address in _sample(state.addresses)]

    async def _refresh(self, source: JoinSource, state: _State) -> None:
        try:
            addresses = await _look_up_all(source, LOOKUP_S, None)
        except LookupFailed as e:
            if str(e) != state.failure:
                log.warn("cannot discover servers; retrying", source=source.label, reason=str(e))
            state.failure = str(e)
        else:
            if len(addresses) > ADDRESSES_MAX:
                if len(state.addresses) <= ADDRESSES_MAX:
                    log.warn("discovered many addresses; trying samples", source=source.label, found=len(addresses))
            elif state.failure or set(addresses) != set(state.addresses):
                log.info("discovered servers", source=source.label, addresses=" ".join(addresses))
            state.addresses = addresses
            state.failure = ""
        finally:
            state.due_at = self._now() + max(state.backoff.next_s(), self._round_s(source, state))


async def look_up(source: JoinSource, timeout_s: float = LOOKUP_S, *, uid: int | None = None) -> list[str]:
    """Return up to `ADDRESSES_MAX` addresses of one `retry_join` entry. Raises LookupFailed if it finds none.

    A caller that runs as root may pass `uid` to run the lookup as that user.
    """
    return _sample(await _look_up_all(source, timeout_s, uid))


def _sample(addresses: Sequence[str]) -> list[str]:
    return random.sample(addresses, ADDRESSES_MAX) if len(addresses) > ADDRESSES_MAX else list(addresses)


async def _look_up_all(source: JoinSource, timeout_s: float, uid: int | None) -> list[str]:
    details = source.details.reveal()
    # Credentials go through standard input, because every user can read a command line.
    command, given = ((*CLOUD_COMMAND, source.provider), details) if source.provider else (json.loads(details), "")
    status, output = await _run(command, given.encode(), timeout_s, {} if uid is None else _as_user(uid))
    if status and source.provider and output.strip():
        raise LookupFailed(output.strip()[:300])
    if status:
        ending = f"exited with status {status}" if status > 0 else f"was killed by signal {-status}"
        raise LookupFailed(f"the program {ending}; run it as the agent's user to see its errors")
    addresses = list(dict.fromkeys(output.split()))
    if not addresses:
        raise LookupFailed("no instance matches" if source.provider else "the program printed no address")
    if not all(map(_ADDRESS.fullmatch, addresses)):
        raise LookupFailed("the output must be HOST or HOST:PORT, with white space between them")
    return addresses


def _as_user(uid: int) -> dict[str, object]:
    """Return the options that start a process with this user's groups and home, and without root's environment."""
    try:
        user = pwd.getpwuid(uid)
    except KeyError:
        group = NO_GROUP
        groups = []
        home = "/"
    else:
        group = user.pw_gid
        groups = os.getgrouplist(user.pw_name, user.pw_gid)
        home = user.pw_dir
    environment = {"PATH": os.environ.get("PATH", os.defpath), "HOME": home}
    return {"user": uid, "group": group, "extra_groups": groups, "env": environment, "cwd": "/"}


async def _run(command: Sequence[str], given: bytes, timeout_s: float, options: dict[str, Any]) -> tuple[int, str]:
    try:
        process = await asyncio.create_subprocess_exec(
            *command, stdin=PIPE if given else DEVNULL, stdout=PIPE, stderr=DEVNULL, start_new_session=True, **options
        )
    except OSError as e:
        raise LookupFailed(f"cannot run the program: {e.strerror}") from None
    assert process.stdout is not None
    output = b""
    is_done = False
    try:
        async with asyncio.timeout(timeout_s):
            if process.stdin is not None:
                process.stdin.write(given)
                process.stdin.close()
            while chunk := await process.stdout.read(OUTPUT_BYTES_MAX):
                output += chunk
                if len(output) > OUTPUT_BYTES_MAX:
                    raise LookupFailed(f"the program printed more than {OUTPUT_BYTES_MAX} bytes")
            status = await process.wait()
            is_done = True
    except TimeoutError:
        raise LookupFailed(f"the lookup did not finish within {timeout_s:g}s") from None
    finally:
        if not is_done:
            with suppress(OSError):
                os.killpg(process.pid, signal.SIGKILL)
            await wait_at_most(0.3, process.communicate())
    return status, output.decode("utf-8", "replace")
