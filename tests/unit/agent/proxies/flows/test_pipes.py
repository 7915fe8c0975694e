"""The FIFOs of Envoy's access logs."""

import os
from unittest.mock import Mock

from rostra.agent.proxies.flows.pipes import Pipes
from tests.support.waiting import eventually


async def test_unprivileged_agent_reads_flows_although_its_sandbox_forbids_chown(tmp_path, monkeypatch):
    monkeypatch.setattr(os, "geteuid", lambda: 1000)
    monkeypatch.setattr(os, "chown", Mock(side_effect=PermissionError))
    lines = []
    pipes = Pipes(lines.append)

    pipes.follow({tmp_path / "flows"})
    (tmp_path / "flows").write_bytes(b"one\n")

    assert await eventually(lambda: lines) == [b"one\n"]
    pipes.follow(set())
