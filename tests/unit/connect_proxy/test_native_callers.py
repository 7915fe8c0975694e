"""Closing a native service's open connections when their callers are reauthorized."""

import pytest

from rostra.acl.intention import KEEP
from rostra.connect.callers import Callers
from rostra.connect_proxy.source import AgentError, Forbidden, Unreachable


class Connection:
    is_open = True

    def close(self):
        self.is_open = False


@pytest.mark.parametrize(
    ("answer", "stays_open"),
    [
        ({"Authorized": False}, False),
        ({"Authorized": False, "DrainMs": 3_600_000}, True),
        ({"Authorized": False, "DrainMs": KEEP}, True),
        (Forbidden("ACL not found"), False),
        (AgentError("No cluster leader"), True),
        (Unreachable("connection refused"), True),
    ],
)
def test_a_deny_or_a_refused_token_closes_a_connection_and_an_outage_does_not(answer, stays_open):
    def authorize(uri):
        if uri == "other":
            return {"Authorized": True}
        if isinstance(answer, Exception):
            raise answer
        return answer

    callers = Callers(authorize)
    web = Connection()
    other = Connection()
    callers.add(web, "web", Connection.close)
    callers.add(other, "other", Connection.close)
    callers.close_denied()
    assert web.is_open == stays_open
    assert other.is_open is True


def test_a_connection_is_closed_when_its_drain_time_is_over(monkeypatch):
    callers = Callers(lambda uri: {"Authorized": False, "DrainMs": 30_000})
    web = Connection()
    callers.add(web, "web", Connection.close)
    for now, stays_open in ((100.0, True), (129.0, True), (130.0, False)):
        with monkeypatch.context() as patch:
            patch.setattr("time.monotonic", lambda now=now: now)
            callers.close_denied()
        assert web.is_open == stays_open
