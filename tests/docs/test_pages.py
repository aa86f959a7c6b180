"""The site is built and has no dead links, and a picture shows what its program does."""

from __future__ import annotations

import re
import subprocess
import sys
from html.parser import HTMLParser
from pathlib import Path
from urllib.parse import unquote

import pytest

from tests.docs.markdown import python_blocks

ROOT = Path(__file__).resolve().parents[2]


def programs(page: str) -> list[str]:
    """The blocks of code of a page that import something."""
    blocks = python_blocks((ROOT / "docs" / page).read_text())
    return [block for block in blocks if re.search("^import ", block, re.M)]


def run(code: str) -> list[str]:
    """What a program prints, a text for each call."""
    printed: list[str] = []
    exec(code, {"print": lambda *words: printed.append(" ".join(map(str, words)))})
    return printed


def test_the_residual_is_what_its_picture_shows() -> None:
    (code,) = programs("begin/concepts.md")
    assert run(code) == ["[0. 0.]", "[0.5 0.5]", "[0. 0.]", "[0.5 0.5]"]
    drawn = re.findall(r"sends ([\d.]+),.*?keeps ([\d.]+)", (ROOT / "docs/pictures/residual.svg").read_text())
    assert drawn == [("0", "0.3"), ("0.5", "0.1"), ("0", "0.4"), ("0.5", "0.2")]


class Links(HTMLParser):
    """The links of a page, and what can be linked to."""

    def __init__(self, page: Path) -> None:
        super().__init__()
        self.targets: set[str] = set()
        self.links: set[str] = set()
        self.feed(page.read_text())

    def handle_starttag(self, tag: str, attributes: list[tuple[str, str | None]]) -> None:
        for name, value in attributes:
            if name == "id" and value:
                self.targets.add(value)
            elif name in ("href", "src") and value and not re.match(r"\w+:", value):
                self.links.add(unquote(value))


@pytest.mark.slow
def test_the_site_has_no_dead_links(tmp_path: Path) -> None:
    pytest.importorskip("furo", reason="Sphinx and its theme are not installed: scripts/docs does that")
    command = [sys.executable, "-m", "sphinx", "--fail-on-warning", "--quiet", str(ROOT / "docs"), str(tmp_path)]
    built = subprocess.run(command, capture_output=True, text=True, check=False)
    assert built.returncode == 0, built.stderr
    pages = {page: Links(page) for page in tmp_path.rglob("*.html")}
    dead = []
    for page, found in pages.items():
        for link in found.links:
            path, _, anchor = link.partition("#")
            target = (page.parent / path.partition("?")[0]).resolve() if path else page
            if not target.exists() or (anchor and target in pages and anchor not in pages[target].targets):
                dead.append(f"{page.relative_to(tmp_path)}: {link}")
    assert dead == []
