"""The facts that `rostra doctor` collects on a healthy host."""

import stat
import time
from typing import Any

from rostra.agent.config import load
from rostra.cli.doctor.facts import (
    AgentStatus,
    Certificate,
    Disk,
    Facts,
    File,
    Listener,
    Port,
    Process,
    Redirect,
    ServerStatus,
    User,
)

DAY_S = 86_400.0
NOW = time.time()
FILE = stat.S_IFREG
CONFIG = load(["-data-dir=/var/lib/rostra", "-bind=127.0.0.1", "-server", "-bootstrap", "-retry-join=10.0.0.2"])
HTTP = Port("HTTP", "ports.http", "tcp", "127.0.0.1", 8500)
RPC = Port("server", "ports.server", "tcp", "127.0.0.1", 8300)
S1, S2, S3 = (ServerStatus(f"10.0.0.{n}:8300", f"s{n}", version="0.2.0", clock_off_s=0.01, near=()) for n in (1, 2, 3))
#: The tests that test_links.py covers.
OF_LINKS = ("links", "imports", "mesh-gateways", "primary", "link-levels", "replication", "local-overrides")
WELL = Facts(
    now=NOW,
    version="0.2.0",
    config=CONFIG,
    user=User(998, "rostra", frozenset({997})),
    config_files=(File("/etc/rostra.d/a.hcl", 0, 997, FILE | 0o640, is_secret=True),),
    data_files=(File("/var/lib/rostra/tls/node.key", 998, 997, FILE | 0o600, is_key=True),),
    format_problem="",
    files_problem="",
    disk=Disk(1 << 40, 1 << 20, False, 0.002),
    ports=(HTTP, RPC),
    listeners=(Listener("tcp", "127.0.0.1", 8500, 10, "rostra"), Listener("tcp", "0.0.0.0", 8300, 11, "rostra")),
    agent=Process(10, 65536),
    server_process=Process(11, 65536),
    api=AgentStatus(
        "http://127.0.0.1:8500", "", "0.2.0", "10.0.0.1:8300", True, fast_path_disabled_by=(), conditions=()
    ),
    certificates=(Certificate("/var/lib/rostra/tls/issued.pem", NOW - DAY_S, NOW + DAY_S),),
    servers=(S1, S2, S3),
    joins={},
    redirects=(Redirect("rostra_redirect_15001", True, True),),
    has_firewall_rules=True,
    replaced_libraries={},
    dns={"127.0.0.1:8600": ""},
    resolver="",
    recursors={"10.0.0.53": ""},
)


def api(**changes: Any) -> AgentStatus:
    assert WELL.api is not None
    return WELL.api._replace(**changes)
