"""The role rostra_monitoring: what it puts beside Prometheus lets that read every agent, and do nothing else.

`tests/e2e/observability/test_monitoring.py` has a real Prometheus. No mirror has one that knows both
`scrape_config_files` and the discovery for Consul, so here a unit stands in its place, and a program asks with what the
role gave.
"""

from pathlib import Path

import pytest

from tests.lab import hosts
from tests.support.lab.collection import Ansible, installed

pytestmark = [pytest.mark.lab, pytest.mark.long, pytest.mark.timeout(1800)]

UNIT = "[Service]\\nExecStart=/bin/sleep infinity\\nExecReload=/bin/touch /run/reloaded\\n"
PROMETHEUS = f"""
useradd --system prometheus
install -d /etc/prometheus
printf 'rule_files:\\n  - mine.yml\\nscrape_configs: []  # none yet\\n' > /etc/prometheus/prometheus.yml
printf '{UNIT}' > /etc/systemd/system/prometheus.service
ln -s /bin/true /usr/local/bin/promtool
systemctl daemon-reload && systemctl start prometheus
"""
ASK = """
import sys, ssl, urllib.request as u
token, path = open("/etc/prometheus/rostra/token").read(), sys.argv[1]
asked = u.Request(f"https://{path}", headers={"Authorization": f"Bearer {token}"}, method=sys.argv[2])
try:
    print(u.urlopen(asked, context=ssl.create_default_context(cafile="/etc/prometheus/rostra/ca.pem")).read().decode())
except u.HTTPError as e:
    print(e.status)
"""


def test_prometheus_may_read_every_agents_metrics_and_write_nothing(lab: hosts.Lab, wheelhouse: Path) -> None:
    installed(lab)
    host = lab.add("s1")
    host.said("sh", "-ec", PROMETHEUS)
    about = {
        "ansible_host": host.address,
        "ansible_user": "root",
        "ansible_python_interpreter": "/usr/bin/python3",
        "rostra_wheelhouse": str(wheelhouse),
        "rostra_https_port": 8501,
        "rostra_monitoring": True,
    }
    ansible = Ansible(lab, {"all": {"children": {"rostra_servers": {"hosts": {"s1": about}}}}})
    done = ansible.play("site")
    assert done.returncode == 0, done.stdout + done.stderr

    def ask(path: str, method: str = "GET") -> str:
        return host.said("python3", "-c", ASK, f"{host.address}:8501/v1/{path}", method)

    assert "consul_server_isLeader 1" in ask("agent/metrics?format=prometheus").splitlines()
    assert '"ServicePort":8501' in ask("catalog/service/rostra-agent").replace(" ", "")
    assert ask("kv/a?raw", "PUT") == "403\n"
    assert host.said("stat", "-c", "%a %U", "/etc/prometheus/rostra/token") == "600 prometheus\n"
    assert host.said("cat", "/etc/prometheus/prometheus.yml").splitlines() == [
        "scrape_configs: []  # none yet",
        'rule_files: ["mine.yml", "/etc/prometheus/rostra/rules.yml"]',
        'scrape_config_files: ["/etc/prometheus/rostra/scrape.yml"]',
    ]
    host.said("rm", "/run/reloaded")

    again = ansible.play("site")
    assert again.returncode == 0, again.stdout + again.stderr
    assert ansible.changed(again) == {"s1": (0, 0)}, again.stdout
    host.said("test", "-e", "/run/reloaded")  # each time: a run may have broken off before
