"""A report reaches the leader after each change, and is repeated while it has rows."""

import asyncio
from types import SimpleNamespace

import pytest

from rostra.agent.registration import leader_report
from rostra.agent.registration.leader_report import LeaderReport
from rostra.wire.errors import BadRequest, NoLeader, Timeout
from rostra.wire.methods.mesh import REFUSALS_REPORT
from tests.support.waiting import eventually

ROW = ("web", "web", "denied")


@pytest.mark.parametrize(
    ("error", "pause"),
    [(None, "REPORT_EVERY_S"), (BadRequest, "REPORT_EVERY_S"), (NoLeader, "RETRY_S"), (Timeout, "RETRY_S")],
)
async def test_report_is_repeated_until_it_is_empty(monkeypatch, error, pause):
    monkeypatch.setattr(leader_report, "REPORT_EVERY_S", 3600.0)
    monkeypatch.setattr(leader_report, "RETRY_S", 3600.0)
    monkeypatch.setattr(leader_report, pause, 0.001)
    sent = []

    async def call(method, args):
        sent.append((method, args["rows"]))
        if error:
            raise error("not taken")

    report = LeaderReport(REFUSALS_REPORT)
    sending = asyncio.create_task(report.keep_sending(SimpleNamespace(call=call)))
    try:
        report.set([ROW])
        await eventually(lambda: len(sent) >= 3)
        assert sent[:3] == [(REFUSALS_REPORT, [ROW])] * 3

        report.set([])
        await eventually(lambda: sent[-1] == (REFUSALS_REPORT, []))
    finally:
        sending.cancel()
