"""Settings of Sphinx for `make docs`. The pages are plain Markdown, so they can also be read in the repository."""

import posixpath
import re
from pathlib import Path

import tiflow

project = "tiflow"
release = tiflow.__version__
copyright = "the tiflow authors"

extensions = ["myst_parser"]
root_doc = "index"
myst_heading_anchors = 4

html_theme = "furo"
html_title = f"tiflow {release}"
html_copy_source = False
html_show_sphinx = False

DOCS = Path(__file__).parent


def _prepare_page(app: object, name: str, source: list[str]) -> None:
    """Build the sidebar from the links on the index pages, and remove the links that leave the site."""

    def keep_inside(link: re.Match[str]) -> str:
        target = posixpath.normpath(posixpath.join(posixpath.dirname(name), link[2]))
        if target.startswith(".."):
            return link[1]
        return link[0]

    text = re.sub(r"\[([^\]]+)\]\((\.\./[^)]*)\)", keep_inside, source[0])
    if name == "index":
        for title, section in re.findall(r"^## (.+)\n((?:(?!## ).*\n)+)", text, re.MULTILINE):
            pages = re.findall(r"^- \[.+?\]\((.+?)\.md\)", section, re.MULTILINE)
            text += _toctree(pages, f":caption: {title}")
    if name == "contributing/decisions/README":
        text += _toctree(sorted(path.stem for path in (DOCS / name).parent.glob("0*.md")))
    source[0] = text


def _toctree(pages: list[str], option: str = "") -> str:
    return "\n".join(["", "```{toctree}", ":hidden:", option, "", *pages, "```", ""])


def setup(app: object) -> None:
    app.connect("source-read", _prepare_page)  # type: ignore[attr-defined]
