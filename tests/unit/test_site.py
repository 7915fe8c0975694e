"""The pages that `make site` gives to Sphinx, including the CLI reference, which only the site has."""

import re

import pytest

from docs.site.sources import Site
from tests.support.markdown import broken_links


@pytest.fixture(scope="module")
def sources(tmp_path_factory):
    directory = tmp_path_factory.mktemp("site")
    Site().write(directory)
    return directory


def test_links_lead_to_existing_pages_and_commands(sources):
    assert broken_links(sources.rglob("*.md")) == []


def test_link_to_the_help_of_a_command_leads_to_its_section(sources):
    pages = "".join(page.read_text() for page in sources.rglob("*.md"))
    assert re.search(r"\[`rostra (\w+) ([\w-]+)`\]\([\w./]*cli/\1\.md#\1-\2\)", pages)


def test_home_page_lists_the_cli_reference_and_does_not_explain_the_build(sources):
    home = (sources / "index.md").read_text()
    assert "CLI </docs/reference/cli>" in home
    assert "make site" not in home
