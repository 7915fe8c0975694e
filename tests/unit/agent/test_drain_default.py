"""The default of `proxy.drain_timeout` depends on the releases that a host has run."""

from __future__ import annotations

from pathlib import Path

import pytest

from rostra.agent.config import Config, load
from rostra.agent.config.drain_default import record_default

RAN = {"agent.lock": b"1\n"}


def config_of(directory: Path, *flags: str) -> Config:
    return load(["-server", "-bootstrap", "-bind=127.0.0.1", "-node=s1", f"-data-dir={directory}", *flags])


@pytest.mark.parametrize(
    ("files", "expected_s"),
    [
        ({}, 30),
        ({"format": b'{"format": 1}', "proxies.lock": b""}, 30),
        (RAN | {"rebuilt-from": b""}, 30),
        (RAN, 0),
        (RAN | {"sidecar-ports/a.json": b'{"ports":{}}'}, 0),
        (RAN | {"sidecar-ports/a.json": b'{"ports":{},"automatic":[],"listings":{}}'}, 30),
        (RAN | {"server/audit-length": b"1\n"}, 30),
    ],
)
def test_default_follows_the_data_directory(tmp_path: Path, files: dict[str, bytes], expected_s: float) -> None:
    for name, content in files.items():
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_bytes(content)
    assert config_of(tmp_path).drain_timeout_s == expected_s


def test_recorded_default_outlasts_later_data_and_yields_to_the_setting(tmp_path: Path) -> None:
    record_default(str(tmp_path), drains=False)
    (tmp_path / "server").mkdir()
    (tmp_path / "server/audit-length").touch()
    assert config_of(tmp_path).drain_timeout_s == 0
    assert config_of(tmp_path, '-hcl=proxy { drain_timeout = "30s" }').drain_timeout_s == 30
    assert config_of(tmp_path, "-dev").drain_timeout_s == 30
