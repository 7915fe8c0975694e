import pytest

from rostra.agent.offline import state, watch
from tests.support.offline_host import Servers


@pytest.fixture(autouse=True)
def short_pauses(monkeypatch):
    monkeypatch.setattr(state, "POLL_S", 0.005)
    monkeypatch.setattr(state, "IDLE_POLL_S", 0.005)
    monkeypatch.setattr(state, "MAINTAIN_S", 0.0)
    monkeypatch.setattr(state, "STOP_S", 30.0)
    monkeypatch.setattr(watch, "CONFIRM_RETRY_S", 0.005)


@pytest.fixture
def servers():
    return Servers()
