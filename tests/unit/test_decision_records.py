"""The index of the decision records matches the records."""

import re
from pathlib import Path

RECORDS = Path(__file__).parents[2] / "docs/internals/adr"
INDEX = RECORDS / "README.md"


def title_of(record):
    return record.read_text().splitlines()[0].removeprefix("# ")


def test_index_lists_every_record_once_under_its_title():
    records = [(title_of(path), path.name) for path in RECORDS.glob("*.md") if path != INDEX]

    listed = re.findall(r"(?m)^- \[(.+)\]\((.+)\)$", INDEX.read_text())

    assert sorted(listed) == sorted(records)
