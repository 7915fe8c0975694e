"""Single tables in docs/reference that come from the code: `make docs` writes them, and a test compares them."""

import re
from collections.abc import Iterator
from pathlib import Path

import yaml

from rostra.acl.headers import MERGED_NAMES
from rostra.cli.doctor.findings import TESTS

REPO = Path(__file__).parents[2]
REFERENCE = REPO / "docs/reference"

Rows = Iterator[list[str]]


def doctor_tests() -> Rows:
    for test in TESTS:
        yield [f"`{test.name}`", test.holds]


def merged_headers() -> Rows:
    yield [", ".join(f"`{name}`" for name in [*sorted(MERGED_NAMES), "x-envoy-*"])]


def with_placeholders(template: str) -> str:
    """Replace a Prometheus template's labels by their names in capitals, and its values by N."""
    text = re.sub(r"\{\{ \$labels\.(\w+) \}\}", lambda found: found[1].upper(), template)
    return re.sub(r"\{\{ \$value.*?\}\}", "N", text)


def alerts() -> Rows:
    for group in yaml.safe_load((REPO / "deploy/monitoring/rules.yml").read_text())["groups"]:
        for rule in group["rules"]:
            summary = with_placeholders(rule["annotations"]["summary"])
            yield [f"`{rule['alert']}`", summary, rule.get("for", "0s")]


#: By page: the first line of the table, and the function that yields its rows.
TABLES = {
    "diagnostics.md": ("| Name | Passes if |", doctor_tests),
    "intentions.md": ("| Headers whose lines Envoy merges |", merged_headers),
    "metrics.md": ("| Alert | Condition | After |", alerts),
}


def generated(page: str) -> str:
    """Return the page, with its table as the code has it."""
    heading, rows = TABLES[page]
    body = "".join(f"| {' | '.join(row)} |\n" for row in rows())
    table = rf"({re.escape(heading)}\n.*\n)(\|.*\n)*"
    text, count = re.subn(table, lambda found: found[1] + body, (REFERENCE / page).read_text())
    assert count == 1, f"{page} must have one table that begins with {heading}"
    return text


def write() -> None:
    for name in TABLES:
        (REFERENCE / name).write_text(generated(name))
