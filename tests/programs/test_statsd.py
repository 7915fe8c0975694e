"""The agent's timers in Etsy's statsd and in collectd, which read samples differently."""

import csv
import json
import re
from typing import NamedTuple

import pytest

from tests.programs.isolation import HOST
from tests.programs.site import RECEIVERS, WAIT_S, needs
from tests.support.processes import eventually, free_port

COLLECTD = "/usr/sbin/collectd"
STATSD = RECEIVERS / "node_modules/statsd/stats.js"
pytestmark = [pytest.mark.programs, pytest.mark.long, needs(COLLECTD, STATSD)]

WRITES = 200
TIMER = "consul.kvs.apply"
TAGGED_TIMER = f"{TIMER};team=shop"
COLLECTD_CONFIG = """
Hostname "host"
BaseDir "{directory}"
Interval 0.5
LoadPlugin statsd
LoadPlugin csv
<Plugin statsd>
  Host "{host}"
  Port "{port}"
  DeleteGauges true
  DeleteCounters true
  DeleteTimers true
  TimerCount true
  TimerSum true
</Plugin>
<Plugin csv>
  DataDir "{directory}/collectd"
</Plugin>
"""


class Timings(NamedTuple):
    number: float
    sum_ms: float


@pytest.fixture(scope="module")
def ports(site):
    """Start both daemons, and return their ports by name."""
    ports = {name: free_port(HOST) for name in ("statsd", "statsd console", "collectd")}
    config = {
        "address": HOST,
        "port": ports["statsd"],
        "mgmt_address": HOST,
        "mgmt_port": ports["statsd console"],
        "flushInterval": 500,
        "deleteIdleStats": True,
        "backends": [str(RECEIVERS / "statsd_backend.cjs")],
    }
    statsd = site.start(
        ["node", "--require", RECEIVERS / "restore_util_log.cjs", STATSD, site.write("statsd.json", config)]
    )
    text = COLLECTD_CONFIG.format(directory=site.directory, host=HOST, port=ports["collectd"])
    collectd = site.start([COLLECTD, "-f", "-C", site.write("collectd.conf", text)])
    eventually("both listen", lambda: "server is up" in statsd.log and "Listening on" in collectd.log, WAIT_S)
    return ports


@pytest.fixture(scope="module")
def measured(site, ports):
    """Write keys at an agent that reports to both daemons, and return the agent's own timings."""
    telemetry = {
        "statsd_address": f"{HOST}:{ports['collectd']}",
        "dogstatsd_addr": f"{HOST}:{ports['statsd']}",
        "dogstatsd_tags": ["team:shop"],
    }
    agent = site.processes.dev("sender", f"-config-file={site.write('sender.json', {'telemetry': telemetry})}")
    for number in range(WRITES):
        agent.api.done("/v1/kv/key", bytes(2500 * number))  # growing values spread the timings over several buckets

    def timings():
        page = agent.api.get("/v1/agent/metrics?format=prometheus").text
        found = dict(re.findall(r"^consul_kvs_apply_(count|sum) (.+)", page, re.MULTILINE))
        assert found.get("count") == str(WRITES)
        return Timings(WRITES, float(found["sum"]))

    return eventually("the agent has timed all writes", timings, WAIT_S, 0.2)


def flushes(site):
    return [json.loads(line) for line in (site.directory / "flushes.jsonl").read_text().split("\n")[:-1]]


@pytest.fixture(scope="module")
def sent_ms(site, measured):
    """The timings as they arrive at Etsy's statsd."""

    def all_timings():
        timings = [timing for flush in flushes(site) for timing in flush["timers"].get(TAGGED_TIMER, ())]
        assert len(timings) == WRITES
        return timings

    return eventually("each timing arrives", all_timings, WAIT_S, 0.5)


def test_etsy_statsd_has_the_agents_count_and_sum_and_understands_every_line(site, measured, sent_ms):
    timers = [timer for flush in flushes(site) if (timer := flush["timer_data"].get(TAGGED_TIMER))]
    assert sum(timer["count"] for timer in timers) == measured.number
    assert sum(timer["sum"] for timer in timers) == pytest.approx(measured.sum_ms, rel=0.001)
    assert not any(flush["counters"].get("statsd.bad_lines_seen") for flush in flushes(site))


def test_collectd_has_the_same_timings_in_whole_milliseconds(site, sent_ms):
    def total(name):
        files = site.directory.glob(f"collectd/host/statsd/*-{TIMER}-{name}-*")
        rows = (row for file in files for row in csv.DictReader(file.read_text().splitlines()))
        return sum(float(row["value"]) for row in rows)

    def has_all():
        assert total("count") == len(whole_ms)
        assert round(1000 * total("sum")) == sum(whole_ms)
        return True

    whole_ms = [int(timing) for timing in sent_ms if timing >= 1]
    assert whole_ms
    eventually("collectd has them", has_all, WAIT_S, 0.5)
