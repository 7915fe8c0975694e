from types import SimpleNamespace
from unittest.mock import AsyncMock, MagicMock

from rostra.agent.registration import usage_report
from rostra.agent.settings.table import Config


async def test_unused_token_is_reported_until_its_grace_period_ends(monkeypatch):
    servers = AsyncMock()
    tokens = SimpleNamespace(secrets=["moved"])
    report = usage_report.UsageReport(servers, MagicMock(), tokens, Config, MagicMock())
    await report._report()
    tokens.secrets.clear()
    for grace_s, expected in ((3600, ["moved"]), (0, [])):
        monkeypatch.setattr(usage_report, "GRACE_S", grace_s)
        await report._report()
        assert servers.call.call_args.args[1]["tokens"] == expected
