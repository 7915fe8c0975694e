"""Rebuilds a cluster from a snapshot with the CLI."""

import re
from pathlib import Path

from tests.support.hosts.init import PORTS, Host
from tests.support.processes import Api, Done


def said(host: Host, *words: str, token: str = "") -> str:
    done = host.rostra(*words, token=token)
    assert done.status == 0, done.err
    return done.out


def secrets_in(done: Done) -> tuple[str, str]:
    """Return the management token and the join token that `init` or `recover rebuild` printed."""
    assert done.status == 0, done.err
    management = re.search(r"[ =]([0-9a-f-]{36})$", done.out, re.MULTILINE)
    invitation = re.search(r"rostra1\.\S+", done.out)
    assert management is not None
    return management[1], invitation[0] if invitation else ""


def api_of(host: Host) -> Api:
    return Api(host.address, PORTS.http)


def rebuild(host: Host, key: Path, snapshot: Path, *flags: str) -> Done:
    places = (f"-config-dir={host.directory}/config", f"-data-dir={host.directory}/data")
    node = (f"-node={host.name}", f"-bind={host.address}")
    return host.rostra("recover", "rebuild", f"-recovery-key={key}", *node, *places, *flags, str(snapshot))
