"""Damage to the files that the source declares expendable, as a bad disk or a power failure would leave it."""

import random
from collections.abc import Callable
from pathlib import Path

from rostra.runtime.storage.data_files import classify
from tests.torture.tails import SECTOR

#: A node that has joined by a token cannot enroll again, so this file is essential there.
CERTIFICATE = "tls/issued.pem"


def _zero_sector(data: bytes, rng: random.Random) -> bytes:
    start = rng.randrange(0, len(data) or 1, SECTOR)
    end = min(start + SECTOR, len(data))
    return data[:start] + bytes(end - start) + data[end:]


FORMS: dict[str, Callable[[bytes, random.Random], bytes]] = {
    "emptied": lambda data, rng: b"",
    "truncated": lambda data, rng: data[: rng.randrange(len(data) or 1)],
    "garbage": lambda data, rng: rng.randbytes(len(data) or SECTOR),
    "zeroed sector": _zero_sector,
}


def damage_expendable_files(data_dir: Path, rng: random.Random) -> list[str]:
    """Change the expendable files of a stopped node. Return each file's pattern and form of damage."""
    damaged = []
    spared = data_dir / CERTIFICATE
    for path in sorted(data_dir.rglob("*")):
        declared = classify(str(path.relative_to(data_dir)))
        assert declared is not None, f"{path} is declared neither essential nor expendable"
        if declared.is_essential or declared.kind == "output" or path == spared or not path.is_file():
            continue
        before = path.read_bytes()
        while path.read_bytes() == before:
            form = rng.choice(list(FORMS))
            path.write_bytes(FORMS[form](before, rng))
        damaged.append(f"{declared.pattern} ({form})")
    return damaged
