"""This version accepts, and starts with, the documented agent configurations that the supported releases accepted.

`tests/releases/configurations/` has one file per release, with one configuration per line: the agent's `flags` and its
`files`. `$DIR` stands for a temporary directory and `$ENCRYPT` for a cluster secret. Configurations that differ only in
addresses, ports, node names or secrets are listed once, under the oldest release. `validate_only` gives the reason why
an agent cannot start with that configuration alone.
"""

import json
import re
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from rostra.agent.config import load
from rostra.runtime.tls.secret import generate_secret
from tests.support import forked_agents
from tests.support.isolation import ISOLATED
from tests.support.processes import ROSTRA, Processes, eventually, run
from tests.support.releases import RELEASES

CONFIGURATIONS = {
    f"{path.stem}:{number}": json.loads(line)
    for path in sorted((RELEASES / "configurations").glob("*.jsonl"))
    for number, line in enumerate(path.read_text().splitlines(), 1)
}
STARTED = [name for name, one in CONFIGURATIONS.items() if "validate_only" not in one]
BATCHES = 2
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
    if (
        not all(map(shutil.which, ("unshare", "ip")))
        or subprocess.run([*ISOLATED, "true"], capture_output=True).returncode
    ):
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
        shutil.copy(certificates / TLS_FILES[key.removeprefix("tls_")], made(directory / path))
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
@pytest.mark.parametrize("batch", range(BATCHES))
@pytest.mark.long
def test_agents_start_with_configurations(batch: int, processes: Processes, certificates: Path) -> None:
    directories = {name: processes.directory / name.replace(":", "-") for name in STARTED[batch::BATCHES]}
    agents = []
    for name, directory in directories.items():
        directory.mkdir()
        # Some configurations log warnings only; `-hcl` wins over their files.
        agents.append(
            [str(directory), [*write(CONFIGURATIONS[name], directory, certificates), '-hcl=log_level="info"']]
        )
    (plan := processes.directory / "agents.json").write_text(json.dumps(agents))
    starter = processes.start([*ISOLATED, sys.executable, "-P", forked_agents.__file__, plan])
    for name, directory in directories.items():
        log = directory / "agent.log"
        eventually(
            f"{name} runs",
            lambda log=log: starter.popen.poll() is not None or forked_agents.RUNNING in log.read_text(),
            60,
        )
    eventually("all agents have stopped", lambda: starter.popen.poll() is not None, 60)
    assert starter.popen.returncode == 0, starter.log
