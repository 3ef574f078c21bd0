"""Settings of Sphinx for `make docs`. The pages are Markdown that GitHub shows as well."""

import gc
import re
from collections.abc import Iterator
from pathlib import Path

import click
from docutils import nodes
from msgspec import Struct, structs
from sphinx.addnodes import pending_xref

import tiflow
from tiflow.cli.main import cli

gc.set_threshold(200_000)  # the pages are large trees that live until the end; frequent collections search them again

project = "tiflow"
release = tiflow.__version__
copyright = "the tiflow authors"

extensions = ["myst_parser", "sphinx.ext.autodoc", "sphinx.ext.napoleon"]
root_doc = "index"
default_role = "code"  # `name` in docstrings
exclude_patterns = ["_build"]
myst_heading_anchors = 4
myst_enable_extensions = ["colon_fence"]

html_theme = "furo"
html_title = f"tiflow {release}"
html_copy_source = False
html_show_sphinx = False

autodoc_member_order = "bysource"
autodoc_typehints = "signature"
autodoc_typehints_format = "short"
python_use_unqualified_type_names = True
add_module_names = False

REPOSITORY = Path(__file__).parent.parent


def _complete(app: object, name: str, source: list[str]) -> None:
    """Add generated parts: the table of contents, from the links in index.md, and the help of all commands."""
    if name == "first-steps":
        readme = (REPOSITORY / "README.md").read_text()
        readme = readme.removeprefix("# tiflow\n").partition("## Documentation")[0]
        source[0] = "# First steps\n" + readme.replace("](docs/", "](").replace("](examples", "](../examples")
    source[0] = source[0].replace("(../README.md)", "(first-steps.md)")
    source[0] = re.sub(r"\[([^\]]+)\]\(\.\./[^).]*\)", r"\1", source[0])  # no directories
    if name == "index":
        for title, links in re.findall(r"^## (.+)\n\n((?:- .+\n)+)", source[0], re.MULTILINE):
            pages = "\n".join(re.findall(r"^- \[.+?\]\((.+?)\.md\)", links, re.MULTILINE))
            source[0] += f"\n```{{toctree}}\n:hidden:\n:caption: {title}\n\n{pages}\n```\n"
    if name == "decisions/README":
        pages = "\n".join(sorted(path.stem for path in (REPOSITORY / "docs/decisions").glob("0*.md")))
        source[0] += f"\n```{{toctree}}\n:hidden:\n\n{pages}\n```\n"
    if name == "api":  # autodoc would sort inherited methods by name, and not by topic as in the source
        entries = [f"autoattribute:: {key}" for key in ("projects", "schedules", "tokens", "secrets", "admin")]
        entries += [f"automethod:: {key}" for part in tiflow.Client.__mro__ for key in vars(part) if key[0] != "_"]
        body = "".join(f"   .. {entry}\n" for entry in entries)
        source[0] = source[0].replace(":: Client\n   :inherited-members:\n   :members:\n", f":: Client\n\n{body}\n")
    if name == "cli":
        source[0] += "".join(f"\n### {path}\n\n```text\n{text}\n```\n" for path, text in _help(cli, "tiflow"))


def _help(command: click.Command, path: str) -> Iterator[tuple[str, str]]:
    context = click.Context(command, info_name=path, max_content_width=100)
    yield path, command.get_help(context)
    if isinstance(command, click.Group):
        for name in command.list_commands(context):
            subcommand = command.get_command(context, name)
            assert subcommand is not None
            yield from _help(subcommand, f"{path} {name}")


def _signature(
    app: object, what: str, name: str, cls: object, options: object, signature: str | None, returns: str | None
) -> tuple[str, str | None] | None:
    """Show only names and defaults of fields: their types contain rules that the descriptions explain."""
    if not (isinstance(cls, type) and issubclass(cls, Struct)):
        return None
    shown = name.rpartition(".")[2] in ("RetryPolicy", "PlacementPolicy", "Ulimits")
    parts = (f"{field.name}={field.default!r}" for field in structs.fields(cls)) if shown else ()
    return f"({', '.join(parts)})" if shown else "", None


def _attribute(app: object, what: str, name: str, obj: object, options: object, lines: list[str]) -> None:
    """Keep napoleon from taking the text before a colon for a type."""
    if what == "attribute":
        lines.insert(0, "")


def _unlink_type(app: object, document: nodes.document) -> None:
    """Sphinx would take the built-in `type` in annotations for one of the fields with that name."""
    for link in list(document.findall(pending_xref)):
        if link["reftarget"] == "type":
            link.replace_self(nodes.Text("type"))


def setup(app: object) -> None:
    app.connect("autodoc-process-signature", _signature)  # type: ignore[attr-defined]
    app.connect("autodoc-process-docstring", _attribute, priority=400)  # type: ignore[attr-defined]
    app.connect("doctree-read", _unlink_type)  # type: ignore[attr-defined]
    app.connect("source-read", _complete)  # type: ignore[attr-defined]
