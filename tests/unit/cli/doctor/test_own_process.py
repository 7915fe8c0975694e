"""The doctor's detection of Rostra's processes."""

import os
from pathlib import Path

import pytest

from rostra.cli.doctor import host


@pytest.mark.parametrize(
    ("command", "is_ours"),
    [
        ("/opt/venv/bin/python /opt/venv/bin/rostra agent", True),
        ("/opt/venv/bin/python3.11 /usr/local/bin/consul agent", True),
        ("/usr/bin/consul agent -config-dir /etc/consul", False),
        ("/usr/bin/python3 app.py consul", False),
    ],
)
def test_agent_named_consul_is_distinguished_from_real_consul(monkeypatch, command, is_ours):
    monkeypatch.setattr(Path, "read_bytes", lambda _: command.replace(" ", "\0").encode() + b"\0")
    assert (host.process(os.getpid()) is not None) == is_ours
