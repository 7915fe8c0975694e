"""The servers, applications and load of the lab's cluster."""

import json
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from tests.lab import hosts

SERVERS = ("s1", "s2", "s3")
TOKEN = "-token-file=/etc/rostra/management-token"
APPLICATION = ["systemd-run", "--unit=app", "--property=StandardError=null"]  # it logs each request
APPLICATION += ["python3", "-m", "http.server", "9090", "--bind", "127.0.0.1"]
UPSTREAM = {"destination_name": "api", "local_bind_port": 9191}
SERVICES: dict[str, dict[str, object]] = {
    "web-1": {"name": "web", "port": 8080, "connect": {"sidecar_service": {"proxy": {"upstreams": [UPSTREAM]}}}},
    "api-1": {
        "name": "api",
        "port": 9090,
        "connect": {"sidecar_service": {}},
        "check": {"http": "http://127.0.0.1:9090/", "interval": "1s"},
    },
}

REACH = ("python3", "-c", "import urllib.request as u; print(u.urlopen('http://127.0.0.1:9191/').status)")
#: The share of each rate that `load.py` must reach. It is low, because the hosts and Ansible share one machine.
RATE_SHARE_MIN = 0.1


@contextmanager
def under_load(
    host: dict[str, hosts.Host], load: dict[str, tuple[int, int, int]], asked: str
) -> Iterator[dict[str, Any]]:
    """Run `load.py` on the hosts during the block, then collect each host's result. `asked` is the DNS name to
    query.
    """
    found: dict[str, Any] = {}
    token = host["s1"].said("cat", "/etc/rostra/management-token")
    for name, rates in load.items():
        home = host[name].directory / "root/srv"
        (home / "load.py").write_bytes((Path(__file__).parents[2] / "lab/load.py").read_bytes())
        (home / "load.token").write_text(token)
        words = ["python3", "/srv/load.py", *map(str, rates), asked, "/srv/load.token", "/srv/load.json"]
        host[name].said("systemd-run", "--unit=load", *words)
    try:
        yield found
    finally:
        for name in load:
            host[name].said("systemctl", "stop", "load")
            found[name] = json.loads((host[name].directory / "root/srv/load.json").read_text())
        if failed := [why for one in found.values() for whys in one["failed"].values() for why in whys[:40]]:
            print(*failed, sep="\n")
            for each in host.values():
                print(each.said("journalctl", "--output=short-unix", "--lines=80", "--identifier=rostra"))
    for name, rates in load.items():
        for kind, per_s in zip(("write", "question", "call"), rates, strict=True):
            sent = found[name]["done"][kind] + len(found[name]["failed"][kind])
            reached_per_s = sent / found[name]["took_s"]
            assert reached_per_s >= RATE_SHARE_MIN * per_s, f"{name} sent {reached_per_s:.1f} of {per_s} {kind}s/s"
