"""Runs every command of docs/get-started/tutorial.md, counts them, and checks the cluster that they build.

The example for linked datacenters in docs/guides/cross-site-mesh.md then continues on that cluster.
A `text` block below a command is its output, in which `...` stands for any text and the width of columns may differ.
"""

import os
import re
import shlex
import shutil
from pathlib import Path

import pytest

from tests.support.processes import REPO, ROSTRA, Api, Processes, eventually, new_host
from tests.support.traffic import needs_envoy

pytestmark = pytest.mark.e2e

PAGE = REPO / "docs/get-started/tutorial.md"
SITES_PAGE = REPO / "docs/guides/cross-site-mesh.md"
_BLOCK = re.compile(r"^```sh\n(.*?)^```\n(?:\s*^```text\n(.*?)^```)?", re.MULTILINE | re.DOTALL)
_ADDRESS = re.compile(r"\b127\.0\.7\.\d+")


def test_tutorial_has_at_most_20_commands_and_hides_none() -> None:
    text = PAGE.read_text()
    *steps, _stop = "".join(commands for commands, _ in _BLOCK.findall(text)).replace("\\\n", "").splitlines()
    assert len(steps) + 1 <= 20
    assert f"In {len(steps)} commands" in text
    for line in steps:
        assert shlex.split(line)[0] in ("export", "rostra", "python3", "curl"), line
        assert not re.search(r"[;|`]|\$\(|&.", line), f"more than one command: {line}"


@pytest.mark.slow
@needs_envoy
@pytest.mark.long
def test_tutorial_builds_a_cluster_with_a_canary_and_a_gateway(processes: Processes) -> None:
    hosts = {
        address: new_host() for address in sorted(set(_ADDRESS.findall(PAGE.read_text() + SITES_PAGE.read_text())))
    }

    def with_own_addresses(text: str) -> str:
        return _ADDRESS.sub(lambda found: hosts[found[0]], text)

    clone = processes.directory / "clone"
    home = processes.directory / "home"
    home.mkdir()
    shutil.copytree(REPO / "deploy/tutorial", clone / "deploy/tutorial", ignore=shutil.ignore_patterns("__pycache__"))
    for file in clone.rglob("*.*"):
        file.write_text(with_own_addresses(file.read_text()))
    *blocks, (stop, _) = _BLOCK.findall(with_own_addresses(PAGE.read_text()))
    pause = ("until [ -e checked ]; do sleep 0.1; done\n", "")
    with_second_site = [*blocks, pause, *_BLOCK.findall(with_own_addresses(SITES_PAGE.read_text()))]
    script = "set -e\n" + "".join(f"echo '== block'\n{commands}" for commands, _ in [*with_second_site, (stop, "")])
    path = os.pathsep.join([str(Path(ROSTRA[0]).parent), os.environ["PATH"]])
    shell = processes.start(["bash", "-c", script], env={"PATH": path, "HOME": str(home)}, cwd=clone)

    def outputs() -> list[str]:
        return shell.log.split("== block\n")[1:]

    def check_outputs(steps: list[tuple[str, str]]) -> None:
        eventually(
            "the last step is done", lambda: len(outputs()) > len(steps) or shell.popen.poll() is not None, 70, 0.1
        )
        logs = "".join(f"--- {file}\n{file.read_text()[-1500:]}\n" for file in sorted(home.rglob("*.log")))
        assert len(outputs()) > len(steps), f"{shell.log}\n{logs}"
        for (commands, promised), seen in zip(steps, outputs()):
            pattern = ".*".join(re.escape(" ".join(part.split())) for part in (promised or "...").split("..."))
            assert re.fullmatch(pattern, " ".join(seen.split())), (
                f"{commands}\nthe page says\n{promised}\nbut it was\n{seen}"
            )

    check_outputs(blocks)
    server = Api(hosts["127.0.7.11"], 8500)
    c1 = hosts["127.0.7.21"]
    token = (home / "rostra-tutorial/management.token").read_text().strip()
    assert server.put("/v1/kv/a", b"1").status == 403
    check = f"/v1/connect/intentions/check?token={token}&destination=api&source="
    assert [server.get(check + source).json()["Allowed"] for source in ("web", "other")] == [True, False]
    for port in (9191, 8080):  # the upstream of web, and the gateway
        versions: set[str] = set()
        eventually(
            f"both versions respond on port {port}",
            lambda: versions.add(Api(c1, port).get("/").text.strip()) or versions >= {"api v1", "api v2"},  # noqa: B023
            20,
        )

    def voters() -> set[str]:
        servers = server.get(f"/v1/operator/raft/configuration?token={token}").json()["Servers"]
        return {one["Node"] for one in servers if one["Voter"]}

    eventually("all servers vote", lambda: voters() == {"s1", "s2", "s3"}, 40, 0.1)
    (clone / "checked").touch()
    check_outputs(with_second_site)
    assert shell.wait(30) == 0
    eventually("all processes have stopped", lambda: processes.left() == [], 20, 0.1)
