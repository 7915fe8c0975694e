"""The policies and examples of docs/guides/applications.md, which tests use as they are written."""

import re

from tests.support.processes import REPO

PAGE = REPO / "docs" / "guides" / "applications.md"


def example(heading: str, language: str) -> str:
    """Return the first code block in this language between this heading and the next."""
    sections = re.split(r"^##+ ", PAGE.read_text(), flags=re.MULTILINE)
    section = next((one for one in sections if one.startswith(f"{heading}\n")), "")
    found = re.search(rf"```{language}\n(.*?)```", section, re.DOTALL)
    assert found, f"{PAGE} has no {language} block below the heading {heading!r}"
    return found[1]
