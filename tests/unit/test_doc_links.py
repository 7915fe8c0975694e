"""Links between the Markdown pages, and the pages that source files name, lead somewhere."""

import re
from pathlib import Path

from tests.support.markdown import broken_links, is_broken, prose

REPO = Path(__file__).parents[2]
PAGES = sorted([*REPO.glob("*.md"), *(p for top in ("docs", "deploy", "bench") for p in (REPO / top).rglob("*.md"))])
PAGES = [page for page in PAGES if not page.is_relative_to(REPO / "bench/out")]  # reports of `make bench`


def test_links_in_pages_lead_to_existing_files_and_headings():
    broken = broken_links(PAGES)
    assert not broken, "\n".join(broken)


def test_every_page_is_listed_once_in_an_index():
    indexes = [REPO / "docs/README.md", REPO / "docs/internals/adr/README.md"]
    listed = [
        (index.parent / path).resolve()
        for index in indexes
        for path in re.findall(r"(?m)^- \[.*?\]\((.*?)\)", prose(index))
    ]
    pages = [page for page in PAGES if page != indexes[0] and not page.name.startswith(".")]
    wrong = [str(page.relative_to(REPO)) for page in pages if listed.count(page.resolve()) != 1]
    assert not wrong, f"list each of these pages once in docs/README.md: {wrong}"


def test_each_documented_failure_names_existing_tests():
    rows = re.findall(r"(?m)^\| (?!Fault |---).*", (REPO / "docs/operate/failures.md").read_text())
    assert rows
    for row in rows:
        tests = re.findall(r"(tests/\S+\.py)::(\w+)", row)
        assert tests, row
        for path, name in tests:
            assert f"def {name}(" in (REPO / path).read_text(), f"{path} lacks {name}"


def test_pages_named_in_source_files_exist():
    sources = [path for package in (REPO / "src/rostra").glob("*/") for path in package.resolve().rglob("*.py")]
    broken = [
        f"{source.relative_to(REPO)}: {path}#{anchor}"
        for source in [*sources, *(REPO / "deploy").rglob("*.yml")]
        for path, anchor in re.findall(r"(?<![\w/])(docs/[\w/-]+\.md)(?:#([\w-]+))?", source.read_text())
        if is_broken(REPO / path, anchor)
    ]
    assert sources
    assert not broken, "\n".join(broken)
