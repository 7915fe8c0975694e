from types import SimpleNamespace
from unittest.mock import AsyncMock, MagicMock

from rostra.agent.cluster.contact import Contact
from rostra.agent.registration import usage_report
from rostra.agent.settings.table import Config
from rostra.runtime.observability import conditions


async def test_unused_token_is_reported_until_its_grace_period_ends(monkeypatch):
    servers = AsyncMock()
    tokens = SimpleNamespace(secrets=["moved"])
    report = usage_report.UsageReport(servers, MagicMock(), tokens, Config, MagicMock(), Contact.established())
    await report._report()
    tokens.secrets.clear()
    for grace_s, expected in ((3600, ["moved"]), (0, [])):
        monkeypatch.setattr(usage_report, "GRACE_S", grace_s)
        await report._report()
        assert servers.call.call_args.args[1]["tokens"] == expected


async def test_longer_session_timeout_applies_only_once_the_servers_confirm_it(monkeypatch):
    monkeypatch.setattr(usage_report, "UNAPPLIED_EVERY_S", 0)
    servers = AsyncMock()
    contact = Contact.established()
    config = Config(session_failure_timeout_s=40.0)
    tokens = SimpleNamespace(secrets=[])
    report = usage_report.UsageReport(servers, MagicMock(), tokens, lambda: config, MagicMock(), contact)
    for reply, timeout_s, problems in (((), 0, [usage_report.PART]), ((40_000,), 40, [])):
        servers.call.return_value = reply
        await report._report()
        assert servers.call.call_args.args[1]["session_failure_timeout_ms"] == 40_000
        assert contact.session_timeout_s == timeout_s
        assert [one.part for one in conditions.current()] == problems
