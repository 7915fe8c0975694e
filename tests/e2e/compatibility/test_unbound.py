"""A real unbound with the file of `rostra dns setup` finds names again soon after its agent is back."""

import shutil
import socket
import time

import pytest
from dnslib import DNSRecord

from rostra.cli.commands.setup.dns import Target
from tests.support.processes import Ports, dig_short, eventually, free_port, new_host

pytestmark = [
    pytest.mark.slow,
    pytest.mark.e2e,
    pytest.mark.skipif(not shutil.which("unbound"), reason="needs unbound"),
]

#: It refuses all names outside the domain, so it never asks the root servers.
SETTINGS = """
server:
    interface: {host}@{port}
    username: ""
    chroot: ""
    pidfile: ""
    directory: "{directory}"
    use-syslog: no
    local-zone: "." refuse
    local-zone: "consul." transparent
    infra-cache-max-rtt: {rtt_max_ms}
"""


@pytest.mark.parametrize(
    ("rtt_max_ms", "outage_s"),
    [
        # unbound blocks a server when its timeout has doubled up to this limit. A low one shortens the outage needed.
        (2000, 4),
        pytest.param(120_000, 120, marks=pytest.mark.long),  # unbound's default
    ],
)
def test_names_resolve_again_after_the_agent_was_stopped(processes, rtt_max_ms, outage_s):
    host = new_host()
    ports = Ports.free(host)
    port = free_port(host)
    settings = processes.directory / "unbound.conf"
    own = SETTINGS.format(host=host, port=port, directory=processes.directory, rtt_max_ms=rtt_max_ms)
    settings.write_text(own + Target(host, ports.dns, ["consul"]).text_for("unbound"))
    agent = processes.dev("n1", host=host, ports=ports)
    processes.start(["unbound", "-d", "-c", settings])
    eventually("unbound resolves a name", lambda: dig_short(host, port, "n1.node.consul") == [host])

    agent.process.stop()
    with socket.socket(type=socket.SOCK_DGRAM) as application:
        for n in range(10 * outage_s):
            application.sendto(DNSRecord.question(f"s{n}.service.consul").pack(), (host, port))
            time.sleep(0.1)

    processes.dev("n2", host=host, ports=ports)
    eventually("unbound resolves a name again", lambda: dig_short(host, port, "n2.node.consul") == [host], 15, 0.3)
