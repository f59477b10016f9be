"""Every command line in the README and the getting-started pages is covered by a test."""

from pathlib import Path

import pytest

from tests.pages import COVERED_ELSEWHERE, RUN_BY, START_PAGES, code_blocks, runnable_commands
from tests.paths import ROOT
from tests.processes.page_reader import PageReader

README = ROOT / "README.md"


def test_every_page_has_a_test() -> None:
    assert {page.name for page in START_PAGES.glob("*.md")} == RUN_BY.keys()
    assert all(
        name in (ROOT / test).read_text() and runnable_commands(START_PAGES / name) for name, test in RUN_BY.items()
    )
    assert all((ROOT / cover).exists() for cover in COVERED_ELSEWHERE.values())


def test_the_readme_has_only_lines_of_the_pages() -> None:
    tested = {line for name in RUN_BY for line in runnable_commands(START_PAGES / name)}
    assert [line for line in runnable_commands(README) if line not in tested] == []


def test_no_command_lacks_its_prompt() -> None:
    for page in (README, *START_PAGES.glob("*.md")):
        assert not code_blocks(page, "(?:sh|bash|shell)"), page
        assert all(block.lstrip().startswith("$ ") for block in code_blocks(page, "console")), page


def test_a_line_that_was_not_run_fails(tmp_path: Path) -> None:
    (page := tmp_path / "page.md").write_text("```console\n$ echo \\\n  one  # a comment\n$ make test\n$ echo two\n```")
    with pytest.raises(AssertionError, match=r"not run: \['echo two'\]"), PageReader(page, tmp_path) as reader:
        assert reader.run("echo") == "one\n"
