"""The requests that a real program sent during one round of its work, and their file format.

A file has one JSON object for each request. Its paths and bodies hold these placeholders:

    <team>        the team that replays the request
    <agent>       the agent's HTTP address
    <session>     the session that holds the team's `LOCK`
    <id1>, <id2>  IDs that are new in each round
    <value128>    a new value of 128 characters, which is valid as base64
"""

import json
import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from random import Random

from bench.compare.loads import Request

DIRECTORY = Path(__file__).with_name("recordings")
#: Vault checks with each write that it still holds this lock.
LOCK = "app/<team>/vault/core/lock"
_PLACEHOLDER = re.compile(r"<([a-z]+)(\d*)>")


@dataclass(frozen=True, slots=True)
class Recorded:
    """One request, and the status of its response."""

    method: str
    path: str
    status: int
    body: str = ""


def read(name: str) -> list[Recorded]:
    return [Recorded(**json.loads(line)) for line in (DIRECTORY / f"{name}.jsonl").read_text().splitlines()]


def write(name: str, requests: Sequence[Recorded]) -> None:
    lines = [json.dumps({field: value for field, value in asdict(one).items() if value}) for one in requests]
    (DIRECTORY / f"{name}.jsonl").write_text("".join(f"{line}\n" for line in lines))


def one_round(requests: Sequence[Recorded], names: Mapping[str, str], random: Random) -> Iterator[Request]:
    """Yield the requests with new IDs and new values. `names` gives the team, the agent and the session."""
    suffix = random.randbytes(14).hex()

    def fill(placeholder: re.Match[str]) -> str:
        kind, number = placeholder.groups()
        if kind == "value":
            return random.randbytes(int(number)).hex()[: int(number)]
        return f"{number}-{suffix}" if kind == "id" else names[kind]

    for one in requests:
        yield Request(one.method, _PLACEHOLDER.sub(fill, one.path), _PLACEHOLDER.sub(fill, one.body).encode())
