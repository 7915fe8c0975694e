"""A store with its log beside it: commands go in as the bytes that a server would apply."""

import pytest

from rostra.server.state.membership.cluster import Bootstrap, RaiseLevel
from rostra.wire.feature_level import LEVEL
from tests.support.state.derived import derived_data_is_checked
from tests.support.state.log import FOUNDING, Log, loaded

__all__ = ["derived_data_is_checked"]


def _new() -> Log:
    """Of a cluster whose servers are all of this version."""
    log = _founded()
    log.do(RaiseLevel(LEVEL))
    return log


def _founded() -> Log:
    log = Log()
    log.do(FOUNDING)
    return log


@pytest.fixture
def log() -> Log:
    return _new()


@pytest.fixture
def early_log() -> Log:
    """The log of a cluster at the first feature level, as in a journal of the first release."""
    return _founded()


@pytest.fixture(name="loaded", scope="session")
def loaded_fixture():
    return loaded


@pytest.fixture(scope="session")
def reloaded():
    """A copy of a store through a snapshot."""
    return lambda store: loaded(store.capture())


@pytest.fixture
def founding() -> Bootstrap:
    return FOUNDING


@pytest.fixture(scope="session")
def make_log():
    """For properties: a fresh log for each example."""

    return _new
