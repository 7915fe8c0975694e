"""The topics of the deliberate differences from Consul: those of the manual, and the minor ones beside the tests."""

import re
import tomllib
from pathlib import Path

_REPO = Path(__file__).parents[3]
_PAGE = re.sub(r"\[(.*?)\]\(.*?\)", r"\1", (_REPO / "docs/reference/differences.md").read_text())
_FILE = tomllib.loads((_REPO / "tests/e2e/compatibility/differences.toml").read_text())

IN_MANUAL = re.findall(r"(?m)^\| (?!Rank |Topic |---)(?:\d+ \| )?(.+?) \|", _PAGE)
MINOR = [difference["topic"] for difference in _FILE["minor"]]
#: The reasons for topics of the manual.
REASONS = _FILE["reasons"]


def is_listed(beginning: str, aspects: set[str] | frozenset[str] = frozenset()) -> bool:
    """Return whether a topic begins with this text. Clients act on a status, so such a difference is never minor."""
    topics = IN_MANUAL if "status" in aspects else IN_MANUAL + MINOR
    return bool(beginning) and any(topic.startswith(beginning) for topic in topics)
