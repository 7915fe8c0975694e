"""Lab hosts that run Consul, ready for a migration."""

import json
import shutil
import uuid
from pathlib import Path

import pytest

from tests.lab import hosts
from tests.support.lab.collection import Ansible, installed
from tests.support.real_consul import CONSUL

TOKEN = str(uuid.uuid4())
UNIT = """[Service]
Type=exec
ExecStart=/usr/local/bin/consul agent -config-dir=/etc/consul.d
[Install]
WantedBy=multi-user.target
"""
SERVICES = {
    "s1": {"name": "db", "port": 5432, "tags": ["main"]},
    "web-1": {"name": "web", "port": 8080, "check": {"id": "beat", "name": "beat", "ttl": "1h", "status": "passing"}},
}
#: So that both fit on a host. The first two go when Consul does.
BESIDE = {"rostra_http_port": 18500, "rostra_dns_port": 18600}
OWN = {"rostra_config": {"ports": {"server": 18300, "serf_lan": 18301}}}


def run_consul(host: hosts.Host, server: str) -> None:
    root = host.directory / "root"
    shutil.copy(CONSUL, root / "usr/local/bin/consul")
    (root / "etc/consul.d").mkdir()
    acl = {"enabled": True, "default_policy": "deny", "tokens": dict.fromkeys(("agent", "default", "master"), TOKEN)}
    about: dict[str, object] = {
        "node_name": host.name,
        "bind_addr": host.address,
        "data_dir": "/var/lib/consul",
        "acl": acl,
        "connect": {"enabled": True},
    }
    about |= {"server": True, "bootstrap_expect": 1} if host.address == server else {"retry_join": [server]}
    (root / "etc/consul.d/consul.json").write_text(json.dumps({**about, "services": [SERVICES[host.name]]}))
    (root / "etc/consul-token").write_text(TOKEN)
    (root / "etc/systemd/system/consul.service").write_text(UNIT)
    host.said("systemctl", "daemon-reload")
    host.said("systemctl", "enable", "--now", "consul")


@pytest.fixture(scope="module")
def ansible(lab: hosts.Lab, wheelhouse: Path) -> Ansible:
    installed(lab)
    for name in SERVICES:
        run_consul(lab.add(name), f"{hosts.NETWORK}.11")
    common = {
        "rostra_wheelhouse": str(wheelhouse),
        "ansible_python_interpreter": "/usr/bin/python3",
        "rostra_consul_token_file": "/etc/consul-token",
        **OWN,
        **BESIDE,
    }
    about = {name: {"ansible_host": host.address, "ansible_user": "root"} for name, host in lab.hosts.items()}
    groups = {"rostra_servers": "s1", "rostra_agents": "web-1"}
    children = {group: {"hosts": {name: about[name]}} for group, name in groups.items()}
    return Ansible(lab, {"all": {"vars": common, "children": children}})
