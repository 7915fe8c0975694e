"""Sphinx's settings for `make site`. sources.py prepares the pages, and docs/README.md defines the navigation."""

import gc
from pathlib import Path

from pygments.lexers.special import TextLexer
from sphinx.application import Sphinx

gc.set_threshold(200_000)  # the parsed pages stay in memory, so frequent collections only cost time

project = "Rostra"
# MyST parses CommonMark and names anchors as GitHub does, so a page reads the same in both places.
extensions = ["myst_parser"]
myst_heading_anchors = 6
smartquotes = False  # it would turn the hyphens of --flag into a dash
highlight_language = "none"

html_theme = "sphinx_rtd_theme"
html_theme_options = {"navigation_depth": 2}
html_title = "Rostra"
html_copy_source = False
html_show_copyright = False
html_use_index = False
html_show_search_summary = False  # a browser cannot fetch the excerpts from local files
html_search_scorer = str(Path(__file__).with_name("scorer.js"))
html_static_path = ["site.css"]
html_css_files = ["site.css"]


def setup(app: Sphinx) -> None:
    app.add_lexer("hcl", TextLexer)  # Pygments knows only Terraform's blocks, and warns about others
