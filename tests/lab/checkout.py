"""Lab hosts that run this checkout's bundle under the units of docs/operate/systemd.md, without Ansible."""

import json
import re
from collections.abc import Iterable
from pathlib import Path

from tests.lab.hosts import Host, Lab, run
from tests.support.processes import REPO, eventually

#: A test can inject a fault into the agent's start with /opt/fault.py.
LAUNCHER = """#!/opt/rostra/bin/python
import os, signal, sys, time
if sys.argv[1] == "agent" and os.path.exists("/opt/fault.py"):
    from rostra.agent import main as entry
    exec(open("/opt/fault.py").read())
from rostra.cli.main import main
sys.exit(main())
"""


def checkout_layer(lab: Lab, archive: Path) -> Path:
    """Return a directory with an archive of `make wheelhouse` and the units, to put over the lab's root tree."""
    layer = lab.directory / "layer"
    units = re.findall(r"^```ini\n(.*?)^```", (REPO / "docs/operate/systemd.md").read_text(), re.MULTILINE | re.DOTALL)
    (layer / "opt/rostra").mkdir(parents=True)
    run("tar", "-C", str(layer / "opt/rostra"), "-xf", str(archive))
    files = {
        "opt/rostra/bin/rostra": LAUNCHER,
        "usr/local/bin/rostra": LAUNCHER,
        "etc/systemd/system/rostra.service": units[0].replace("RestartSec=2", "RestartSec=90"),
        "etc/systemd/system/rostra-server.service": units[1],
    }
    write_files(layer, files)
    return layer


def write_files(layer: Path, files: dict[str, str]) -> None:
    for name, text in files.items():
        (layer / name).parent.mkdir(parents=True, exist_ok=True)
        (layer / name).write_text(text)
        (layer / name).chmod(0o755 if text.startswith("#!") else 0o644)


def start_cluster(lab: Lab, layer: Path, servers: list[str], clients: Iterable[str], **settings) -> list[Host]:
    for previous in lab.hosts.values():
        previous.cut_power()
    started = [lab.add(name, Path(f"{layer}:{lab.tree}")) for name in (*servers, *clients)]
    for host in started:
        config = {
            "data_dir": "/var/lib/rostra",
            "bind_addr": host.address,
            "encrypt": "U5nMDtFY3HYnsmEwLDyg1p7ZMDPM3bRSS9BKpFwqdbU=",
            "retry_join": [lab.hosts[name].address for name in servers],
            "retry_interval": "1s",
            **settings,
        }
        is_server = host.name in servers
        if is_server:
            config |= {"server": True, "bootstrap_expect": len(servers)}
        host.said("sh", "-c", f"mkdir /etc/rostra.d; echo '{json.dumps(config)}' > /etc/rostra.d/agent.json")
        host.said("useradd", "--system", "rostra")
        host.said("systemctl", "start", "--no-block", *["rostra-server"] * is_server, "rostra")
    token = settings["acl"]["tokens"]["agent"] if "acl" in settings else ""
    for host in started:
        create = ("rostra", "session", "create", f"-token={token}")
        eventually("it has joined", lambda h=host, words=create: not h.call(*words).returncode, 60, every_s=1)
    return started
