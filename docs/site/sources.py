"""Prepare the repository's Markdown for Sphinx: `python -m docs.site.sources DIRECTORY`.

The pages keep their paths, with three changes: the index becomes the home page and supplies the navigation, the CLI
reference is generated with one page per command group, and each linked example file or directory gets a page that
shows it. The OpenAPI description is rendered below its page.

The repository has no CLI reference, so a page links a command to the section that explains `-h`, with the command as
the link's text. In the site, such a link leads to the command's section.
"""

import json
import os
import re
import shutil
import sys
from pathlib import Path

from docs.generate import cli_page
from docs.generate.openapi import pages as openapi_pages
from rostra.agent.api.openapi import FILE as DESCRIPTION

REPO = Path(__file__).resolve().parents[2]
_PATTERNS = ("[A-Z]*.md", "docs/**/*.md", "deploy/**/*.md", "bench/*.md")
#: Pages that the manual links to, but that are not in the navigation.
_UNLISTED = "tests/*/README.md"
_ORPHAN = "---\norphan: true\n---"
_INDEX = Path("docs/README.md")
_HOME = Path("index.md")
_RECORDS = Path("docs/internals/adr/README.md")
_CLI = Path("docs/reference/cli.md")
_OPENAPI = Path("docs/reference/openapi.md")
_PICTURES = Path("docs/pictures")
#: The target of a relative link.
_LINK = re.compile(r"\]\((?P<path>[\w./-]*)(?P<anchor>#[\w-]+)?\)")
#: A link to the help of a command.
COMMAND_LINK = re.compile(
    r"\[(?P<text>`rostra (?P<command>[^`]+?)(?: -h)?`)\]\((?P<directory>[\w./-]*)cli-conventions\.md#getting-help\)"
)


class Site:
    """The pages of the site, by their paths."""

    def __init__(self) -> None:
        files = [file for pattern in _PATTERNS for file in REPO.glob(pattern)]
        self._pages = {file.relative_to(REPO): file.read_text() for file in files}
        self._pages |= {file.relative_to(REPO): f"{_ORPHAN}\n\n{file.read_text()}" for file in REPO.glob(_UNLISTED)}
        #: The repository's page for each page that has another path in the site.
        self._origins = {_HOME: _INDEX}
        #: The new page of each section that was split off, by its original page and anchor.
        self._moved: dict[tuple[Path, str], Path] = {}
        self._add_cli_reference()
        self._add_navigation()
        self._split_cli_reference()
        for page in list(self._pages):
            self._rewrite_links(page)
        self._add_openapi()

    def write(self, directory: Path) -> None:
        shutil.copytree(REPO / _PICTURES, directory / _PICTURES)
        for page, text in self._pages.items():
            (directory / page).parent.mkdir(parents=True, exist_ok=True)
            (directory / page).write_text(text)
        shutil.copy(DESCRIPTION, directory / _OPENAPI.parent)

    def _add_openapi(self) -> None:
        document = json.loads(DESCRIPTION.read_text())
        paths = {}
        for name, text in openapi_pages.pages(document).items():
            paths[name] = _OPENAPI.with_suffix("") / f"{name.lower().replace(' ', '-')}.md"
            self._pages[paths[name]] = text
        links = ", ".join(f"[{name}]({path.relative_to(_OPENAPI.parent)})" for name, path in paths.items())
        self._pages[_OPENAPI] += f"\n## The description\n\n{document['info']['description']}\n\n"
        self._pages[_OPENAPI] += f"Download {{download}}`{DESCRIPTION.name}`, or read its parts: {links}."
        self._pages[_OPENAPI] += _toctree(paths)

    def _add_cli_reference(self) -> None:
        def to_section(link: re.Match[str]) -> str:
            return f"[{link['text']}]({link['directory']}{_CLI.name}#{link['command'].replace(' ', '-')})"

        self._pages = {page: COMMAND_LINK.sub(to_section, text) for page, text in self._pages.items()}
        self._pages[_CLI] = cli_page.page()
        following = "- [CLI conventions]"
        self._pages[_INDEX] = self._pages[_INDEX].replace(following, f"- [CLI](reference/{_CLI.name})\n{following}")

    def _add_navigation(self) -> None:
        # A reader of the site need not be told how to build it.
        self._pages[_HOME] = re.sub(r"(?m)^.*`make site`.*\n", "", self._pages.pop(_INDEX))
        for heading, section in _sections(self._pages[_HOME]).items():
            self._pages[_HOME] += _toctree(_listed_pages(_INDEX, section), heading)
        self._pages[_RECORDS] += _toctree(_listed_pages(_RECORDS, self._pages[_RECORDS]))

    def _split_cli_reference(self) -> None:
        groups = {}
        for heading, section in sorted(_sections(self._pages[_CLI]).items()):
            if not heading.islower():  # shared options, which stay on the first page
                continue
            page = _CLI.with_suffix("") / f"{heading}.md"
            groups[heading] = page
            self._origins[page] = _CLI
            self._pages[_CLI] = self._pages[_CLI].replace(section, "")
            self._pages[page] = re.sub(r"(?m)^#(#+ )", r"\1", section)
            self._pages[page] += "\n\nThe [CLI reference](cli.md) describes the options that commands share.\n"
            for command in re.findall(r"(?m)^##+ (.*)", section):
                self._moved[_CLI, "#" + command.replace(" ", "-")] = page
        # Within a section, the pages would be too deep for the sidebar.
        self._pages[_CLI] = self._pages[_CLI].replace("\n## ", _toctree(groups) + "\n## ", 1)

    def _rewrite_links(self, page: Path) -> None:
        origin = self._origins.get(page, page)

        def rewritten(link: re.Match[str]) -> str:
            anchor = link["anchor"] or ""
            target = _resolve(origin, link["path"])
            if target != _CLI and not (REPO / target).exists():
                return link[0]  # Sphinx reports it, unless it is in code
            if target == _INDEX:
                target = _HOME
            elif target.suffix != ".md" and not target.is_relative_to(_PICTURES):
                target = self._add_example(target)
            target = self._moved.get((target, anchor), target)
            return f"]({os.path.relpath(target, page.parent)}{anchor})"

        self._pages[page] = _LINK.sub(rewritten, self._pages[page])

    def _add_example(self, path: Path) -> Path:
        """Add a page that shows a file, or all files of a directory, and return its path."""
        parts = [_ORPHAN, f"# {path}"]
        for file in [REPO / path, *sorted((REPO / path).rglob("*"))]:
            if file.is_file() and "__pycache__" not in file.parts:
                parts.append(f"````{{code-block}} text\n:caption: {file.relative_to(REPO)}\n\n{file.read_text()}\n````")
        page = Path(f"{path}.md")
        self._pages[page] = "\n\n".join(parts)
        return page


def _sections(text: str) -> dict[str, str]:
    """Return the second-level sections, including their headings, by heading."""
    return {found[1]: found[0] for found in re.finditer(r"(?ms)^## (.*?)$.*?(?=^## |\Z)", text)}


def _listed_pages(index: Path, text: str) -> dict[str, Path]:
    """Return the pages whose links begin the list items of an index, by link text."""
    return {title: _resolve(index, path) for title, path in re.findall(r"(?m)^- \[(.*?)\]\((.*?)\)", text)}


def _resolve(page: Path, link: str) -> Path:
    return Path(os.path.normpath(page.parent / link)) if link else page


def _toctree(pages: dict[str, Path], caption: str = "") -> str:
    """Return the directive that adds pages to the sidebar."""
    options = f":hidden:\n:caption: {caption}" if caption else ":hidden:"
    entries = "\n".join(f"{title.replace('`', '')} </{page.with_suffix('')}>" for title, page in pages.items())
    return f"\n\n```{{toctree}}\n{options}\n\n{entries}\n```\n"


if __name__ == "__main__":
    Site().write(Path(sys.argv[1]))
