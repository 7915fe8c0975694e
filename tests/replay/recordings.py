"""Make, store and load the recordings in `tests/releases/recordings/`. `xzcat` shows one."""

import json
import lzma
import re
import shutil
import sys
from collections.abc import Iterable
from pathlib import Path

from tests.replay.facts import Facts
from tests.replay.steps import SCENARIOS, Step, steps_of
from tests.support.processes import REPO, processes
from tests.support.releases import LEVELS, RELEASES, release

#: The facts of each step by its name. A step that the release does not know has no facts.
Recording = dict[str, Facts]

#: The list of commands and routes is recorded and compared like a scenario of this name.
INTERFACE = "interface"
ALL_SCENARIOS = [INTERFACE, *sorted(path.name for path in SCENARIOS.iterdir())]
TRANSCRIPTS = REPO / "build/replay"


def releases_of(scenario: str) -> list[str]:
    """Return the releases that can play a scenario. One named `level-N` needs feature level N."""
    since = int(scenario.removeprefix("level-")) if scenario.startswith("level-") else 0
    return [version for version, level in LEVELS.items() if level >= since]


def play(scenario: str, version: str = "") -> Recording:
    """Play a scenario with a release, or with this version. Leaves a transcript in `build/replay/`."""
    program = ["tests.replay.interface"] if scenario == INTERFACE else ["tests.replay.player", scenario]
    with processes() as started:
        target = started.directory / "facts.json"
        environment = release(version, started.directory) if version else {}
        player = started.start([sys.executable, "-m", *program, target], env=environment, cwd=REPO)
        try:
            status = player.wait(180)
        finally:
            transcripts = TRANSCRIPTS / (version or "current") / scenario
            transcripts.mkdir(parents=True, exist_ok=True)
            shutil.copy(player.log_path, transcripts / "transcript.txt")
            for log in (*started.directory.glob("*.out"), *started.directory.glob("*.err")):
                shutil.copy(log, transcripts)
        assert status == 0, f"the scenario stopped early; see {transcripts}"
        return json.loads(target.read_text())


def record(scenario: str, version: str) -> None:
    """Play a scenario with a release, and store its recording. The release's interface must be recorded first."""
    played = play(scenario, version)
    interface = played if scenario == INTERFACE else load(INTERFACE, version)
    for step in steps_of(scenario):
        if step.is_recorded and step.is_request and step.rest.startswith("/v1/") and not target_of(step, interface):
            played[step.name] = {}
    path = _path(scenario, version)
    path.parent.mkdir(exist_ok=True)
    path.write_bytes(lzma.compress(json.dumps(played, indent=1).encode()))


def load(scenario: str, version: str) -> Recording:
    return json.loads(lzma.decompress(_path(scenario, version).read_bytes()))


def target_of(step: Step, interface: Iterable[str]) -> str:
    """Return the command or route that a step uses, or "" if the interface has none. The most literal one wins."""
    if step.is_request:
        line = f"{step.verb} {re.split('[? ]', step.rest)[0]}"
        matching = [name for name in interface if re.fullmatch(re.sub(r"\{\w+\}", ".*", name), line)]
    else:
        line = step.rest.partition(" ")[2] if step.verb == "start" else f"{step.verb} {step.rest}"
        matching = [name for name in interface if f"{line} ".startswith(f"{name} ")]
    return max(matching, key=lambda name: len(re.sub(r"\{\w+\}", "", name)), default="")


def _path(scenario: str, version: str) -> Path:
    return RELEASES / "recordings" / version / f"{scenario}.json.xz"
