"""One ordinary mistake in a directory of entries never makes `config apply` delete more than it would without it."""

import json
import os
import shutil
from dataclasses import dataclass
from pathlib import Path
from random import Random
from typing import Any

import pytest

from rostra.mesh.entries import KINDS

SEEDS = range(8)


@dataclass
class Deployment:
    """The files of one owner, and the command line that applies them."""

    files: list[Path]
    directories: list[Path]
    flags: list[str]
    arguments: list[str]


def deployment(root: Path, agent: Any, chance: Random) -> Deployment:
    """Write a few entries. The cluster has them too, and one more that `-prune` is meant to delete."""
    directories = [root / "mesh", root / "more"][: chance.randint(1, 2)]
    stored: dict[str, list[Any]] = {kind: [] for kind in KINDS}
    files = []
    for number in range(chance.randint(3, 5)):
        kind = chance.choice(["service-defaults", "service-resolver"])
        name = f"svc{number}"
        file = directories[number % len(directories)] / chance.choice(["", "team"]) / name
        file.parent.mkdir(parents=True, exist_ok=True)
        texts = {".hcl": f'Kind = "{kind}"\nName = "{name}"\n', ".json": json.dumps({"Kind": kind, "Name": name})}
        suffix = chance.choice(sorted(texts))
        files.append(file.with_suffix(suffix))
        files[-1].write_text(texts[suffix])
        stored[kind].append({"Kind": kind, "Name": name})
    stored["service-defaults"].append({"Kind": "service-defaults", "Name": "retired"})
    for kind, entries in stored.items():
        marks = {"Meta": {"rostra-owner": "mesh"}, "ModifyIndex": 7}
        agent.on("GET", f"/v1/config/{kind}", [one | marks for one in entries])
    agent.on("PUT", "/v1/config/apply", {"Applied": True, "Warnings": []})
    return Deployment(files, directories, ["-owner=mesh", "-prune"], [*map(str, directories)])


def misspell_extension(given: Deployment, chance: Random) -> None:
    file = chance.choice(given.files)
    suffix = file.suffix
    at = chance.randrange(len(suffix) - 1)
    swapped = suffix[:at] + suffix[at + 1] + suffix[at] + suffix[at + 2 :]
    dropped = suffix[:at] + suffix[at + 1 :]
    typos = [swapped, dropped, suffix + suffix[-1], suffix.upper(), suffix + " ", suffix + ".txt", "", ".yaml", ".conf"]
    file.rename(file.with_name(file.stem + chance.choice(typos)))


def lose_target_of_link(given: Deployment, chance: Random) -> None:
    file = chance.choice(given.files)
    link = chance.choice([file, file.parent])
    shutil.rmtree(link) if link.is_dir() else link.unlink()
    link.symlink_to("not-mounted")


def lose_named_file(given: Deployment, chance: Random) -> None:
    given.arguments = [*map(str, given.files)]
    chance.choice(given.files).unlink()


def lose_directory(given: Deployment, chance: Random) -> None:
    shutil.rmtree(chance.choice(given.directories))


def empty_directory(given: Deployment, chance: Random) -> None:
    directory = chance.choice(given.directories)
    shutil.rmtree(directory)
    directory.mkdir()


def make_unreadable(given: Deployment, chance: Random) -> None:
    file = chance.choice(given.files)
    if os.geteuid():
        chance.choice([file, file.parent]).chmod(0)
    else:  # root ignores modes
        file.unlink()
        file.symlink_to(file.name)


def truncate_file(given: Deployment, chance: Random) -> None:
    file = chance.choice(given.files)
    file.write_bytes(file.read_bytes()[: chance.choice([0, 5, 26, 30])])


def leave_variable_unset(given: Deployment, chance: Random) -> None:
    given.arguments[chance.randrange(len(given.arguments))] = ""


def forget_owner(given: Deployment, chance: Random) -> None:
    """Apply another team's directory of the same name."""
    other = given.directories[0].parent / "other" / "mesh"
    other.mkdir(parents=True)
    (other / "own.hcl").write_text('Kind = "service-defaults"\nName = "own"\n')
    given.arguments = [str(other)]
    given.flags = ["-prune", *chance.choice([[], ["-owner="], ["-force"]])]


MISTAKES = (
    misspell_extension,
    lose_target_of_link,
    lose_named_file,
    lose_directory,
    empty_directory,
    make_unreadable,
    truncate_file,
    leave_variable_unset,
    forget_owner,
)


@pytest.mark.parametrize("mistake", MISTAKES)
def test_damaged_directory_deletes_no_more_than_the_valid_one(mistake, rostra_cli, agent, tmp_path):
    def deletions(given: Deployment) -> tuple[int, set[str]]:
        agent.asked.clear()
        done = rostra_cli("config", "apply", *given.flags, *given.arguments)
        assert "internal error" not in done.err
        return done.status, {name for one in agent.asked if one.method != "GET" for name in one.json()["Delete"]}

    for seed in SEEDS:
        chance = Random(f"{mistake.__name__} {seed}")
        given = deployment(tmp_path / str(seed), agent, chance)
        assert deletions(given) == (0, {"service-defaults/retired"})

        mistake(given, chance)
        try:
            status, deleted = deletions(given)
        finally:
            for directory in (*given.directories, *(file.parent for file in given.files)):
                if directory.is_dir():
                    directory.chmod(0o700)

        assert deleted <= {"service-defaults/retired"}, seed
        assert deleted or status == 1, seed
