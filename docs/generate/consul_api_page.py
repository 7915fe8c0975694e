"""The table in docs/reference/consul-api.md. Run `make docs` to write it."""

import re
from pathlib import Path

from rostra.agent.http.consul_api import DIFFERENCES

PAGE = Path(__file__).parents[2] / "docs/reference/consul-api.md"
HEAD = '| name | request | `"1.8"` | `"1.22"` |\n| --- | --- | --- | --- |\n'


def generated():
    """The page, with the table as the code has it."""
    rows = ""
    for row in DIFFERENCES:
        text = row.text.format(id="ID", kind="KIND")
        status = "" if row.status == 200 else f"{row.status} "
        rows += f"| `{row.name}` | {row.request} | {row.legacy} | {status}`{text}` |\n"
    return re.sub(re.escape(HEAD) + r"(\|.*\n)*", lambda _: HEAD + rows, PAGE.read_text())


def write() -> None:
    PAGE.write_text(generated())
