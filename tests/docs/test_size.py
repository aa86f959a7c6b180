"""The manual stays short. Words are counted as by `wc -w`."""

import re
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
USERS_PAGES = [ROOT / "README.md", *(page for page in ROOT.glob("docs/**/*.md") if page.parent.name != "project")]


def test_the_readme_has_at_most_800_words_apart_from_code():
    prose = re.sub(r"^```.*?^```", "", (ROOT / "README.md").read_text(), flags=re.MULTILINE | re.DOTALL)
    assert len(prose.split()) <= 800


def test_the_users_pages_are_short():
    words = {str(page.relative_to(ROOT)): len(page.read_text().split()) for page in USERS_PAGES}
    assert {page: count for page, count in words.items() if count > 3000} == {}
    assert sum(words.values()) <= 48_000


def test_each_users_page_is_within_two_links_of_the_readme():
    def linked(page):
        return {(page.parent / path).resolve() for path in re.findall(r"\]\(([^):#]+\.md)", page.read_text())}

    first = linked(ROOT / "README.md")
    assert set(USERS_PAGES[1:]) - first.union(*map(linked, first)) == set()
