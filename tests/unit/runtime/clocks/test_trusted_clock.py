from types import SimpleNamespace

import pytest

from rostra.runtime.clocks.trusted_clock import SETTLE_S, STEADY_S, TrustedClock
from rostra.runtime.tls.validity import Renewal, Validity

START_S = 1_800_000_000
YEAR_S = 365 * 86_400
both_ways = pytest.mark.parametrize("error_s", [YEAR_S, -YEAR_S])


class Host:
    def __init__(self, error_s=0):
        self.error_s = error_s
        self.elapsed_s = 0
        self.clock = TrustedClock(lambda: START_S + self.elapsed_s + self.error_s, lambda: self.elapsed_s)

    def compare(self, *errors_s):
        self.clock.compare(START_S + one for one in errors_s)


@both_ways
@pytest.mark.parametrize("others", [(0,), (0, 0), (0, 0, 0, YEAR_S)])
def test_jump_is_outvoted_at_the_first_use(error_s, others):
    host = Host()
    host.compare(*others)
    host.error_s = error_s
    assert host.clock.now() == START_S
    assert host.clock.read().ahead_s == error_s


@both_ways
def test_clock_that_is_wrong_from_the_start_is_outvoted(error_s):
    host = Host(error_s)
    host.compare(0, 0)
    assert host.clock.now() == START_S


@both_ways
def test_one_wrong_server_does_not_stop_a_confirmed_clock(error_s):
    host = Host()
    host.compare(0, error_s)
    assert host.clock.read().is_certain
    host.compare(error_s)
    assert host.clock.read().is_certain


def test_tie_since_the_start_deletes_by_the_earlier_time():
    host = Host(YEAR_S)
    host.compare(0)
    assert host.clock.read().earliest_ms == START_S * 1000
    assert not host.clock.read().is_steady


@both_ways
def test_jump_of_all_clocks_is_used_at_once_but_delays_deletions(error_s):
    host = Host()
    host.compare(0, 0)
    host.error_s = error_s
    host.compare(error_s, error_s)
    assert host.clock.now() == START_S + error_s
    assert host.clock.read().earliest_ms == (START_S + min(0, error_s)) * 1000
    assert host.clock.settled_time() == START_S + min(0, error_s)
    host.elapsed_s = SETTLE_S
    assert host.clock.read().is_certain


@both_ways
def test_corrected_jump_of_all_clocks_ends_the_delay(error_s):
    host = Host()
    for host.error_s in (0, error_s, 0):
        host.compare(host.error_s, host.error_s)
    assert host.clock.read().is_certain


def test_outvoted_right_clock_delays_deletions_also_when_it_is_left_alone():
    host = Host()
    host.compare(0, 0, 0, 0)
    host.compare(YEAR_S, YEAR_S)
    assert host.clock.read().earliest_ms == START_S * 1000
    host.error_s = YEAR_S
    host.compare()
    assert host.clock.read().earliest_ms == START_S * 1000


def test_start_of_all_servers_with_wrong_clocks_delays_deletions():
    host = Host(YEAR_S)
    host.clock.resume(START_S)
    host.compare(YEAR_S, YEAR_S)
    assert host.clock.read().earliest_ms == START_S * 1000


@both_ways
def test_unconfirmed_jump_settles_after_a_delay(error_s):
    host = Host()
    host.error_s = error_s
    assert host.clock.now() == START_S + error_s
    assert host.clock.read().earliest_ms == (START_S + min(0, error_s)) * 1000
    assert not host.clock.read().is_steady
    host.elapsed_s = STEADY_S
    assert host.clock.read().is_steady
    assert not host.clock.read().is_certain
    host.elapsed_s = SETTLE_S
    assert host.clock.read().is_certain


def test_start_with_a_wrong_clock_is_uncertain_until_it_is_corrected():
    host = Host(YEAR_S)
    host.clock.resume(START_S)
    assert host.clock.read().earliest_ms == START_S * 1000
    assert host.clock.settled_time() == START_S
    host.error_s = 0
    assert host.clock.read().is_certain


def test_renewal_ends_on_a_host_whose_clock_is_behind():
    current, first, second = (SimpleNamespace(validity=Validity(begin_s, 1000)) for begin_s in (0, 160, 220))
    renewal = Renewal()
    assert renewal.choose(current, first, 100)[0] is current
    assert renewal.choose(current, second, 160) == (first, "")
