"""Settings of Sphinx for `make docs`. The pages are plain Markdown, so they can also be read in the repository."""

import posixpath
import re
from pathlib import Path

import tiflow

project = "tiflow"
release = tiflow.__version__
copyright = "the tiflow authors"

extensions = ["myst_parser", "sphinx_copybutton", "sphinx_llms_txt"]
root_doc = "index"
exclude_patterns = ["contributing"]  # the site is for users
myst_heading_anchors = 4

html_theme = "furo"
html_title = f"tiflow {release}"
html_show_sourcelink = False
html_sourcelink_suffix = ""
html_show_sphinx = False
html_favicon = "../tiflow/web/static/icon.svg"
html_static_path = ["site.css", html_favicon]
html_css_files = ["site.css"]
html_search_scorer = str(Path(__file__).with_name("search-ranking.js"))
html_theme_options = {
    "light_css_variables": {"color-brand-primary": "#3560e0", "color-brand-content": "#2a52cc"},
    "dark_css_variables": {"color-brand-primary": "#8aa8ff", "color-brand-content": "#8aa8ff"},
}
pygments_dark_style = "github-dark"

# llms.txt lists the Markdown of each page. Its links are relative, so the site works at any address.
llms_txt_summary = 'Background tasks and durable workflows in Python. Read "tiflow on one page" first.'
llms_txt_uri_template = "_sources/{docname}{suffix}"
llms_txt_full_file = False

# If a block contains prompts, only its commands are copied. A diff cannot be pasted, so it has no button.
copybutton_prompt_text = "$ "
copybutton_line_continuation_character = "\\"
copybutton_copy_empty_lines = False
copybutton_selector = "div:not(.highlight-diff) > div.highlight > pre"


def _prepare_page(app: object, name: str, source: list[str]) -> None:
    """Build the sidebar from the index pages, and remove the links that leave the site."""

    def keep_inside(link: re.Match[str]) -> str:
        target = posixpath.normpath(posixpath.join(posixpath.dirname(name), link[2]))
        if target.startswith(".."):
            return link[1]
        return link[0]

    text = re.sub(r"\[([^\]]+)\]\((\.\./[^)]*)\)", keep_inside, source[0])
    if name == "index":
        for title, section in re.findall(r"^## (.+)\n((?:(?!## ).*\n)+)", text, re.MULTILINE):
            pages = re.findall(r"^- \[.+?\]\((.+?)\.md\)", section, re.MULTILINE)
            if pages:
                text += _toctree(pages, f":caption: {title}")
        text = f"---\nhide-toc: true\n---\n{text}"
    if name == "reference/api/README":
        text += _toctree(re.findall(r"\]\(([\w-]+)\.md\)", text))
    source[0] = text


def _toctree(pages: list[str], option: str = "") -> str:
    return "\n".join(["", "```{toctree}", ":hidden:", option, "", *pages, "```", ""])


def _fold_sidebar(app: object, name: str, template: str, context: dict[str, str], doctree: object) -> None:
    """Fold each group of the sidebar except the group of the current page. The theme can only fold nested pages."""
    _, *groups = re.split(r'<p class="caption"[^>]*><span[^>]*>', context["furo_navigation_tree"])
    folded = []
    for group in groups:
        title, _, links = group.partition("</span></p>")
        state = "open" if "current-page" in links else ""
        folded.append(f"<details {state}><summary>{title}</summary>{links}</details>")
    context["furo_navigation_tree"] = "\n".join(folded)


def setup(app: object) -> None:
    app.connect("source-read", _prepare_page)  # type: ignore[attr-defined]
    # The theme builds the sidebar at the default priority of 500.
    app.connect("html-page-context", _fold_sidebar, priority=600)  # type: ignore[attr-defined]
