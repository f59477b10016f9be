"""README and docs name only things that exist, and their tables are those of the result files."""

import re
from pathlib import Path

import pytest

from tests import tables
from tests.tables import ROOT

PAGES = [ROOT / "README.md", *sorted(ROOT.glob("docs/*.md"))]
every_page = pytest.mark.parametrize("page", PAGES, ids=[page.name for page in PAGES])


def _prose(page: Path) -> str:
    return re.sub(r"```.*?```", "", page.read_text(encoding="utf-8"), flags=re.DOTALL)


def _leads_somewhere(page: Path, link: str) -> bool:
    name, _, anchor = link.partition("#")
    target = page.parent / name if name else page
    if not anchor or not target.exists():
        return target.exists()
    headings = re.findall(r"^#+ (.*)", _prose(target), flags=re.MULTILINE)
    return anchor in {re.sub(r"[^\w -]", "", heading.lower()).replace(" ", "-") for heading in headings}


@every_page
def test_links_and_anchors_exist(page: Path) -> None:
    links = re.findall(r"\]\((?!https?:)([^)\s]+)\)", _prose(page))
    assert [link for link in links if not _leads_somewhere(page, link)] == []


@every_page
def test_paths_and_modules_exist(page: Path) -> None:
    text, top = page.read_text(encoding="utf-8"), "(?:swarm|peers|bootstrap|benchmarks|tests|examples|deploy|docs)"
    paths = re.findall(rf"(?<![\w/.-]){top}/[\w/.*@-]*[\w*]", text)
    assert [path for path in paths if "NAME" not in path and not any(ROOT.glob(path))] == []
    modules = [ROOT / name.replace(".", "/") for name in re.findall(rf"python -m ({top}[a-z_.]*[a-z])(?![\w.])", text)]
    assert [one for one in modules if not (one.with_suffix(".py").exists() or (one / "__main__.py").exists())] == []


def test_the_readme_links_every_page() -> None:
    assert [page.name for page in PAGES[1:] if f"(docs/{page.name})" not in _prose(PAGES[0])] == []


@pytest.mark.parametrize("page", tables.PAGES, ids=[page.name for page in tables.PAGES])
def test_tables_are_those_of_the_results(page: Path) -> None:
    text = page.read_text(encoding="utf-8")
    assert "<!-- table: " in text
    assert text == tables.filled(text), "run: python -m tests.tables"
