"""This version accepts, and starts with, the agent configurations that earlier releases' tests and docs used.

`tests/releases/configurations/` has one file per release, with one configuration per line: where it was used
(`source`), the agent's `flags`, and its `files`. `$DIR` stands for a temporary directory and `$ENCRYPT` for a cluster
secret. Configurations that differ only in addresses, ports, node names or secrets are listed once, under the oldest
release. Those that the release itself refused are left out. `-encrypt` is added for hosts that relied on an enrolled
data directory. `validate_only` gives the reason why an agent cannot start with that configuration alone.
"""

from __future__ import annotations

import json
import re
import shutil
import subprocess
from pathlib import Path
from typing import Any

import pytest

from rostra.agent.config import load
from rostra.runtime.secret import generate_secret
from tests.support.processes import ROSTRA, Processes, eventually, run
from tests.support.releases import RELEASES

CONFIGURATIONS = {
    f"{path.stem}:{number}": json.loads(line)
    for path in sorted((RELEASES / "configurations").glob("*.jsonl"))
    for number, line in enumerate(path.read_text().splitlines(), 1)
}
#: Run a command in a network namespace with no way out, in which every IPv4 address is local.
ISOLATED = [
    *("unshare", "--net", "--map-root-user", "sh", "-ec"),
    'ip link set lo up; ip address add 10.0.0.99/32 dev lo; ip route add local default dev lo; exec "$@"',
    "sh",
]
#: The file that `rostra tls` makes for each key that names one.
TLS_FILES = {
    "ca_file": "consul-agent-ca.pem",
    "cert_file": "dc1-server-consul-0.pem",
    "key_file": "dc1-server-consul-0-key.pem",
}


@pytest.fixture(scope="module")
def certificates(tmp_path_factory: pytest.TempPathFactory) -> Path:
    directory = tmp_path_factory.mktemp("certificates")
    for words in (["ca", "create"], ["cert", "create", "-server"]):
        assert run([*ROSTRA, "tls", *words], cwd=directory).status == 0
    return directory


@pytest.fixture(scope="module")
def namespaces() -> None:
    if not shutil.which("unshare") or subprocess.run([*ISOLATED, "true"], capture_output=True).returncode:
        pytest.skip("this user cannot make a network namespace, or `ip` is missing")


def write(configuration: dict[str, Any], directory: Path, certificates: Path) -> list[str]:
    """Write the configuration's files, and the certificates that it names. Returns the agent's flags."""
    secret = generate_secret()

    def filled(text: str) -> str:
        return text.replace("$DIR", str(directory)).replace("$ENCRYPT", secret)

    def made(path: Path) -> Path:
        path.parent.mkdir(parents=True, exist_ok=True)
        return path

    flags = [filled(flag) for flag in configuration["flags"]]
    files = {name: filled(text) for name, text in configuration["files"].items()}
    for name, text in files.items():
        made(directory / name).write_text(text)
    for key, path in re.findall(r'(\w+_file)"?\s*[=:]\s*"([^"]+)"', "\n".join([*flags, *files.values()])):
        shutil.copy(certificates / TLS_FILES[key], made(directory / path))
    return flags


@pytest.mark.parametrize("name", CONFIGURATIONS)
def test_configuration_is_accepted(
    name: str, tmp_path: Path, certificates: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    assert load(write(CONFIGURATIONS[name], tmp_path, certificates)).node_name


@pytest.mark.e2e
@pytest.mark.slow
@pytest.mark.usefixtures("namespaces")
@pytest.mark.parametrize("name", [name for name, one in CONFIGURATIONS.items() if "validate_only" not in one])
def test_agent_starts_with_configuration(name: str, processes: Processes, certificates: Path) -> None:
    flags = write(CONFIGURATIONS[name], processes.directory, certificates)
    # Some configurations log warnings only; `-hcl` wins over their files.
    agent = processes.start([*ISOLATED, *ROSTRA, "agent", *flags, '-hcl=log_level="info"'], cwd=processes.directory)
    eventually(
        "the agent runs or has exited", lambda: "agent is running" in agent.log or agent.popen.poll() is not None
    )
    assert agent.popen.poll() is None, agent.log
    agent.kill_tree()
