"""The links and headings of Markdown pages."""

import re
from functools import cache


def prose(page):
    return re.sub(r"(?ms)^ *```.*?^ *```", "", page.read_text())


@cache
def anchors(page):
    headings = re.findall(r"(?m)^#+ (.*)", prose(page))
    return {re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", "-") for heading in headings}


def is_broken(page, anchor):
    return not page.exists() or (bool(anchor) and page.suffix == ".md" and anchor not in anchors(page.resolve()))


def broken_links(pages):
    return [
        f"{page}: {path}#{anchor}"
        for page in pages
        for path, anchor in re.findall(r"\]\(([\w./-]*)(?:#([\w-]+))?\)", prose(page))
        if is_broken(page.parent / path if path else page, anchor)
    ]
