"""Run the commands of docs/get-started/tour.md and compare their output with the page; run the README's demo once.

A fenced `sh` block is run when an HTML comment that begins with `tested` stands right above it; a `text` block right
below it is its answer, in which numbers and the width of columns may differ. Where a reader sleeps for a second, the
test waits until the command behind `tested: until` succeeds. All run in one shell, in their order, in an empty
directory and with `rostra` on the PATH.
"""

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.processes import REPO, ROSTRA, Processes, eventually

pytestmark = [pytest.mark.slow, pytest.mark.e2e]

_BLOCK = re.compile(
    r"^<!-- tested(?:: until ([^>]*))? -->\s*\n```(?:sh|bash|shell)\n(.*?)^```\n(?:\s*^```text\n(.*?)^```)?",
    re.MULTILINE | re.DOTALL,
)
_SLEEP = re.compile(r"^sleep \d+$", re.MULTILINE)


def blocks(text: str) -> list[tuple[str, str]]:
    """(commands, the answer that is promised or "") of each tested block."""
    found = []
    for until, commands, answer in _BLOCK.findall(text):
        if until:
            wait = f"until ( {until} ) > /dev/null 2>&1; do sleep 0.1; done"
            commands = wait.join(_SLEEP.split(commands))
        assert not _SLEEP.search(commands), f"what is slept for? Say `<!-- tested: until COMMAND -->`:\n{commands}"
        found.append((commands, answer))
    return found


def shape(text: str) -> str:
    """The text without what differs from run to run."""
    return " ".join(re.sub(r"\d+", "N", text).split())


def test_only_tested_blocks_are_found_with_their_answers() -> None:
    text = (
        "<!-- tested -->\n```sh\necho one\n```\n\n```sh\nnever\n```\n\n```text\nnot its answer\n```\n"
        "<!-- tested: until true -->\n```sh\nsleep 1\necho two\n```\n\n```text\ntwo\n```\n"
    )
    assert [(" ".join(commands.split()), answer) for commands, answer in blocks(text)] == [
        ("echo one", ""),
        ("until ( true ) > /dev/null 2>&1; do sleep 0.1; done echo two", "two\n"),
    ]


def test_tour_commands_print_what_the_page_says(processes: Processes) -> None:
    # A reader uses the defaults; here they must not meet another run's, nor what this machine runs.
    mine = f"127.{192 + os.getpid() // 256 % 63}.{os.getpid() % 256}."
    text = re.sub(r"\b127\.0\.[07]\.", mine, (REPO / "docs/get-started/tour.md").read_text())
    found = blocks(text.replace("rostra agent -dev", f"rostra agent -dev -bind={mine}1 -client={mine}1"))
    assert found, "no block of the tour is marked as tested"
    work = processes.directory / "readme"
    work.mkdir()
    path = os.pathsep.join([str(Path(ROSTRA[0]).parent), os.environ["PATH"]])
    # One shell for all, so that an agent that one block starts in the background serves the next ones.
    script = "set -e\n" + "".join(f"echo '== block {n}'\n{commands}\n" for n, (commands, _) in enumerate(found))
    shell = processes.start(["sh", "-c", script], env={"PATH": path, "CONSUL_HTTP_ADDR": f"{mine}1:8500"}, cwd=work)
    try:
        status = shell.wait(60)
    except subprocess.TimeoutExpired:
        status = -1
    logs = "".join(f"--- {path.name}\n{path.read_text()[-1500:]}\n" for path in sorted(work.glob("*.log")))
    assert status == 0, f"{shell.log}\n{logs}"
    said = re.split(r"^== block \d+\n", shell.log, flags=re.MULTILINE)[1:]
    for (commands, answer), seen in zip(found, said, strict=True):
        if answer:
            assert shape(seen) == shape(answer), f"{commands}\nthe page says\n{answer}\nbut it was\n{seen}"
    eventually("no process is left", lambda: processes.left() == [])


def test_units_and_configuration_in_the_operator_docs_are_complete(processes: Processes) -> None:
    page = (REPO / "docs/operate/systemd.md").read_text()
    work = processes.directory / "host"
    work.mkdir()
    shared_secret = (REPO / "docs/operate/shared-secret.md").read_text()
    (hcl,) = re.findall(r"^```hcl\n(server .*?)^```", shared_secret, re.MULTILINE | re.DOTALL)
    (work / "rostra.hcl").write_text(hcl.replace("…", "U5nMDtFY3HYnsmEwLDyg1p7ZMDPM3bRSS9BKpFwqdbU="))
    done = processes.rostra("validate", str(work))
    assert done.status == 0, done
    assert done.out == "Configuration is valid!\n", done
    units = re.findall(r"^```ini\n(.*?)^```", page, re.MULTILINE | re.DOTALL)
    assert len(units) == 2
    if shutil.which("systemd-analyze") is None:
        pytest.skip("systemd-analyze is not installed")
    for name, unit in zip(("rostra", "rostra-server"), units):
        assert f"ExecStart=/opt/rostra/bin/rostra {'agent' if name == 'rostra' else 'server'} " in unit
        (work / f"{name}.service").write_text(unit.replace("/opt/rostra/bin/rostra", "/bin/true"))
    checked = subprocess.run(
        ["systemd-analyze", "verify", "./rostra.service", "./rostra-server.service"],
        cwd=work,
        capture_output=True,
        text=True,
        timeout=60,
    )
    assert checked.returncode == 0
    assert checked.stderr == ""


@pytest.mark.long
def test_the_demo_plays_to_its_end_and_leaves_no_process(processes: Processes) -> None:
    demo = processes.start([sys.executable, REPO / "deploy/local/demo.py"], env={"ROSTRA_BIN": ROSTRA[0]})
    try:
        status = demo.wait(100)
    except subprocess.TimeoutExpired:
        pytest.fail(f"the demo did not end: {demo.log[-3000:]}")
    if "Is another demo running?" in demo.log:
        pytest.skip("its fixed addresses are taken by another demo")
    logs = "".join(f"--- {p.name}\n{p.read_text()[-1000:]}\n" for p in (processes.directory / "tmp").glob("*/logs/*"))
    assert status == 0, f"{demo.log[-3000:]}\n{logs}"
    assert "The demo is complete" in demo.log
    assert "Traceback" not in demo.log
    assert processes.left() == []
    assert list((processes.directory / "tmp").iterdir()) == []
