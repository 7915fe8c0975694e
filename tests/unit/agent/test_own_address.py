"""When a lost address restarts the node, fails it, or changes nothing."""

import subprocess
import sys

import pytest

from rostra.agent.config import Config, ConfigErrors
from rostra.agent.config.problems import Problem
from rostra.agent.process.own_address import GRACE_S, AddressWatch
from rostra.runtime.observability import conditions

OLD = "192.0.2.201"
NEW = "192.0.2.202"
BRIDGE = "198.51.100.1"
BEFORE = {OLD: "eth0", BRIDGE: "docker0"}
AFTER = {NEW: "eth0", BRIDGE: "docker0"}


def restarts(watch, before=BEFORE):
    assert not watch.check(before, 0)
    assert not watch.check(AFTER, 1)
    return watch.check(AFTER, 1 + GRACE_S)


@pytest.mark.parametrize("setting", ["advertise_addr", "advertise_wan"])
@pytest.mark.parametrize("before", [BEFORE, BEFORE | AFTER])
def test_new_address_restarts_the_node(setting, before):
    assert restarts(AddressWatch(Config(**{setting: OLD}), lambda: Config(**{setting: NEW})), before)


def test_brief_losses_do_not_add_up():
    watch = AddressWatch(Config(advertise_addr=OLD), pytest.fail)
    for second, interfaces in enumerate([BEFORE, {}, {}] * 5):
        assert not watch.check(interfaces, second)


def test_nat_address_is_never_lost():
    assert not restarts(AddressWatch(Config(advertise_addr="203.0.113.1"), pytest.fail))


@pytest.mark.parametrize(
    ("config", "reason"),
    [
        (Config(advertise_addr=OLD), "names that address"),
        (Config(advertise_addr=BRIDGE), "another network (docker0)"),
        (Config(advertise_addr="169.254.7.7"), "no other address"),
        (Config(advertise_addr=NEW, http_addrs=(OLD,)), f"listener on {OLD}"),
    ],
)
def test_node_without_a_usable_address_fails_until_its_address_returns(config, reason):
    watch = AddressWatch(Config(advertise_addr=OLD), lambda: config)
    assert not restarts(watch)
    assert reason in watch.failure
    assert conditions.current()[0].is_critical

    watch.check(BEFORE, 60)
    assert not watch.failure
    assert not conditions.current()


def test_configuration_error_is_the_reason_of_the_failure():
    def load():
        raise ConfigErrors([Problem("", "bind_addr", "cannot choose")])

    watch = AddressWatch(Config(advertise_addr=OLD), load)
    assert not restarts(watch)
    assert "bind_addr: cannot choose" in watch.failure


def test_development_agent_keeps_its_data():
    assert not restarts(AddressWatch(Config(advertise_addr=OLD, dev=True), lambda: Config(advertise_addr=NEW)))


def test_lost_tagged_address_is_only_a_warning():
    config = Config(advertise_wan=OLD)
    watch = AddressWatch(config, lambda: config)
    assert not restarts(watch)
    assert not watch.failure
    assert OLD in conditions.current()[0].problem


def test_restart_in_place_keeps_the_state():
    code = "from rostra.runtime.process.reexec import reexec, resume\nprint(resume() or reexec({'token': 'a'}))"
    assert subprocess.check_output([sys.executable, "-c", code], text=True, timeout=60) == "{'token': 'a'}\n"
