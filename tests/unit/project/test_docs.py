"""README and docs name only things that exist, and the generated pages are current."""

import re
import subprocess
from pathlib import Path

import pytest

from tests.paths import ROOT
from tests.reference import markdown, pages

MANUAL = sorted(ROOT.glob("docs/**/*.md"))
PAGES = [*sorted(ROOT.glob("*.md")), *MANUAL]
every_page = pytest.mark.parametrize("page", PAGES, ids=[str(page.relative_to(ROOT)) for page in PAGES])


def _prose(page: Path) -> str:
    return re.sub(r"```.*?```", "", page.read_text(encoding="utf-8"), flags=re.DOTALL)


def _leads_somewhere(page: Path, link: str) -> bool:
    name, _, anchor = link.partition("#")
    target = page.parent / name if name else page
    if not anchor or not target.exists():
        return target.exists()
    headings = re.findall(r"^#+ (.*)", _prose(target), flags=re.MULTILINE)
    return anchor in map(markdown.anchor, headings)


@every_page
def test_links_and_anchors_exist(page: Path) -> None:
    links = re.findall(r"\]\((?!https?:)([^)\s]+)\)", _prose(page))
    assert [link for link in links if not _leads_somewhere(page, link)] == []


@every_page
def test_paths_and_modules_exist(page: Path) -> None:
    text = page.read_text(encoding="utf-8")
    top = "(?:swarm|peers|bootstrap|benchmarks|tests|examples|deploy|docs)"
    paths = re.findall(rf"(?<![\w/.-]){top}/[\w/.*@-]*[\w*]", text)
    assert [path for path in paths if "NAME" not in path and not any(ROOT.glob(path))] == []
    modules = [ROOT / name.replace(".", "/") for name in re.findall(rf"python -m ({top}[a-z_.]*[a-z])(?![\w.])", text)]
    assert [one for one in modules if not (one.with_suffix(".py").exists() or (one / "__main__.py").exists())] == []


def test_the_navigation_has_every_page() -> None:
    listed = re.findall(r"[\w/-]+\.md", (ROOT / "mkdocs.yml").read_text(encoding="utf-8"))
    assert [page for page in MANUAL if page.relative_to(ROOT / "docs").as_posix() not in listed] == []


def test_the_reference_is_current() -> None:
    wanted = pages.generated()
    found = {path: path.read_text(encoding="utf-8") for path in (pages.README, *pages.FOLDER.rglob("*.md"))}
    assert [path.name for path in wanted | found if wanted.get(path) != found.get(path)] == [], "run: make reference"


def test_the_only_marked_table_is_the_headline() -> None:
    marks = [(page, name) for page in PAGES for name in re.findall(r"(?m)^<!-- table: (\w+)", _prose(page))]
    assert marks == [(pages.README, "headline")], "other tables belong in tests/reference/results"


def test_every_named_lab_suite_exists() -> None:
    listed = subprocess.run(["make", "-s", "lab"], cwd=ROOT, capture_output=True, text=True, check=True).stdout
    named = {name for page in PAGES for name in re.findall(r"make lab NAME=(\w+)", page.read_text(encoding="utf-8"))}
    assert named
    assert named <= {line.split()[0] for line in listed.splitlines()}
