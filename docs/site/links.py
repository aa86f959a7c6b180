"""Links of pages to files of the repository: in the site they lead to another page, or to a page with the file's text.

Pages are written for readers of the repository too, so their links are paths from the file in which they stand.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterator
from html import escape
from importlib import import_module
from inspect import getsourcefile, getsourcelines, unwrap
from pathlib import Path
from typing import Any

from docutils import nodes
from pygments import highlight
from pygments.formatters import HtmlFormatter
from pygments.lexers import TextLexer, get_lexer_for_filename
from pygments.util import ClassNotFound
from sphinx.application import Sphinx

DOCS = Path(__file__).resolve().parents[1]
ROOT = DOCS.parent
LINK = re.compile(r"\[([^][]*)\]\(([^)\s:#]+)(#[^)\s]*)?\)")
SHOWN: set[Path] = set()
"""Files and folders, from the root, that a page links to."""


def placed(text: str, folder: Path) -> str:
    """The text of a Markdown file in `folder`, whose links to files lead to where the site has them."""

    def place(link: re.Match[str]) -> str:
        target = Path(os.path.normpath(folder / link[2]))
        page = DOCS / "project" / target.name.lower() if target.parent == ROOT else target
        page = DOCS / "index.md" if page.name == "readme.md" else page
        if page.is_relative_to(DOCS) and page.suffix in (".md", ".png", ".svg") and page.is_file():
            text = (
                "" if link[1] in (link[2], target.name) else link[1]
            )  # where it is empty, Sphinx takes the page's title
            return f"[{text}](/{page.relative_to(DOCS)}{link[3] or ''})"
        if not target.exists():
            return link[0]  # Sphinx says that it is dead
        return f"[{link[1]}](source:{shown(target.relative_to(ROOT))})"

    return LINK.sub(place, text)


def shown(path: Path) -> Path:
    """The same path, of which there will be a page."""
    SHOWN.add(path)
    if (ROOT / path).is_dir():
        SHOWN.update(inner.relative_to(ROOT) for inner in (ROOT / path).glob("*.*"))
    return path


def source_pages(app: Sphinx) -> Iterator[tuple[str, dict[str, Any], str]]:
    """A page for each file and folder that was linked to."""
    for path in sorted(SHOWN):
        if (ROOT / path).is_dir():
            names = sorted(inner.name for inner in SHOWN if inner.parent == path)
            body = "".join(f'<li><a href="{path.name}/{name}.html">{name}</a></li>' for name in names)
            body = f"<ul>{body}</ul>"
        else:
            try:
                lexer = get_lexer_for_filename(path.name)
            except ClassNotFound:
                lexer = TextLexer()
            body = highlight(
                (ROOT / path).read_text(), lexer, HtmlFormatter(lineanchors="line", cssclass="highlight source")
            )
        yield f"source/{path}", {"title": str(path), "body": f"<h1>{escape(str(path))}</h1>{body}"}, "page.html"


def linkcode_resolve(domain: str, info: dict[str, str]) -> str | None:
    """Where the site shows the text of a documented class or function, for `sphinx.ext.linkcode`."""
    found: Any = import_module(info["module"])
    for name in info["fullname"].split("."):
        found = getattr(found, name, None)
    if isinstance(found, property):
        found = found.fget
    found = unwrap(found)
    try:
        path = Path(getsourcefile(found) or "").resolve().relative_to(ROOT)
        line = getsourcelines(found)[1]
    except TypeError, ValueError, OSError:  # a constant, or of another library
        return None
    return f"source/{shown(path)}.html#line-{line}"


def relate_source_links(app: Sphinx, document: nodes.document, docname: str) -> None:
    """Links to `source/` are made from the site's root, but a browser follows them from the page's folder."""
    for link in document.findall(nodes.reference):
        if link.get("refuri", "").startswith("source/"):
            link["refuri"] = "../" * docname.count("/") + link["refuri"]


def setup(app: Sphinx) -> dict[str, bool]:
    """Called by Sphinx."""

    def read(app: Sphinx, docname: str, content: list[str]) -> None:
        content[0] = placed(content[0], (DOCS / docname).parent)

    def read_included(app: Sphinx, path: Path, docname: str, content: list[str]) -> None:
        content[0] = placed(content[0], (DOCS / path).resolve().parent)

    app.connect("source-read", read)
    app.connect("include-read", read_included)
    app.connect("doctree-resolved", relate_source_links)
    app.connect("html-collect-pages", source_pages)
    app.config.linkcode_resolve = linkcode_resolve
    app.config.myst_url_schemes = {
        "http": None, "https": None, "mailto": None, "source": {"url": "source/{{path}}.html"},
    }  # fmt: skip
    return {"parallel_read_safe": False}
