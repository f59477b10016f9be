"""README and docs name only things that exist, and the generated pages are current."""

import re
from pathlib import Path

import pytest

from tests.paths import ROOT
from tests.reference import markdown, pages

MANUAL = sorted(ROOT.glob("docs/**/*.md"))
PAGES = [*sorted(ROOT.glob("*.md")), ROOT / "spec/README.md", *MANUAL]
TOP_FOLDER = "(?:swarm|peers|bootstrap|benchmarks|tests|examples|deploy|docs|spec)"
every_page = pytest.mark.parametrize("page", PAGES, ids=[str(page.relative_to(ROOT)) for page in PAGES])


def _prose(page: Path) -> str:
    """Return a page's text without its code blocks."""
    return re.sub(r"```.*?```", "", page.read_text(encoding="utf-8"), flags=re.DOTALL)


def _leads_somewhere(page: Path, link: str) -> bool:
    name, _, anchor = link.partition("#")
    target = page.parent / name if name else page
    if not anchor or not target.exists():
        return target.exists()
    headings = re.findall(r"^#+ (.*)", _prose(target), flags=re.MULTILINE)
    return anchor in map(markdown.anchor, headings)


def _is_runnable(module: str) -> bool:
    path = ROOT / module.replace(".", "/")
    return path.with_suffix(".py").exists() or (path / "__main__.py").exists()


@every_page
def test_links_and_anchors_exist(page: Path) -> None:
    links = re.findall(r"\]\((?!https?:)([^)\s]+)\)", _prose(page))
    assert [link for link in links if not _leads_somewhere(page, link)] == []


@every_page
def test_paths_and_modules_exist(page: Path) -> None:
    text = page.read_text(encoding="utf-8")
    paths = re.findall(rf"(?<![\w/.-]){TOP_FOLDER}/[\w/.*@-]*[\w*]", text)
    modules = re.findall(rf"python -m ({TOP_FOLDER}[a-z_.]*[a-z])(?![\w.])", text)

    # NAME is a placeholder that the reader fills in.
    assert [path for path in paths if "NAME" not in path and not any(ROOT.glob(path))] == []
    assert [module for module in modules if not _is_runnable(module)] == []


def test_the_navigation_has_every_page() -> None:
    listed = re.findall(r"[\w/-]+\.md", (ROOT / "mkdocs.yml").read_text(encoding="utf-8"))
    assert [page for page in MANUAL if page.relative_to(ROOT / "docs").as_posix() not in listed] == []


def test_the_reference_is_current() -> None:
    generated = pages.generated()
    stored = {path: path.read_text(encoding="utf-8") for path in (pages.README, *pages.FOLDER.rglob("*.md"))}

    outdated = [path.name for path in generated | stored if generated.get(path) != stored.get(path)]
    assert outdated == [], "run: make reference"


def test_only_generated_table_outside_the_reference_is_the_readmes() -> None:
    tables: list[tuple[Path, str]] = []
    for page in PAGES:
        tables += [(page, name) for name in re.findall(r"(?m)^<!-- table: (\w+)", _prose(page))]

    assert tables == [(pages.README, "headline")], "other tables belong in tests/reference/results"
