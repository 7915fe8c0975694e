"""No POST is lost or repeated when a server closes connections. `test_differences.py` has the short form."""

import pytest

from tests.programs.applications.bursts import BURST_PATHS, BURST_SIZE, KEEP_ALIVE_S, check_bursts
from tests.programs.applications.paths import Paths
from tests.programs.applications.servers import needs_servers, start_servers
from tests.programs.isolation import isolated_network
from tests.support.processes import processes
from tests.support.traffic import needs_envoy

pytestmark = [pytest.mark.programs, pytest.mark.long, needs_envoy, needs_servers]

#: Each server is registered as this many services. Each has its own connection pools, so their pauses can overlap.
SERVICES = 5


def test_3000_posts_to_each_server_on_each_path_arrive_exactly_once():
    with isolated_network(), processes() as started:
        servers = start_servers(started, KEEP_ALIVE_S, {})
        names = {f"{server}-{number}": server for server in servers for number in range(SERVICES)}
        paths = Paths(started, [servers[server]._replace(name=name) for name, server in names.items()], BURST_PATHS)
        pauses_s = {name: KEEP_ALIVE_S[server] for name, server in names.items()}
        check_bursts(paths, pauses_s, 3000 // BURST_SIZE // SERVICES)


def test_posts_arrive_exactly_once_while_nginx_retires_http2_connections():
    """nginx sends GOAWAY after 1,000 requests, and ignores the rest of that burst. Node.js logs what it forwards."""
    with isolated_network(), processes() as started:
        servers = start_servers(started, ("node", "nginx"), {})
        nginx = servers["nginx-http2"]._replace(process=servers["node"].process)
        check_bursts(Paths(started, [nginx], BURST_PATHS), {nginx.name: 0}, 110)
