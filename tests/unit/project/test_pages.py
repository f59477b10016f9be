"""Every command line in the README and the getting-started pages is covered by a test.

`RUN_BY` names, for each tutorial, the test that types its commands through a `PageReader`. `COVERED_ELSEWHERE` names
the files that cover commands which no test can type, such as an installation.
"""

from pathlib import Path

import pytest

from tests.pages import COVERED_ELSEWHERE, RUN_BY, START_PAGES, code_blocks, runnable_commands
from tests.paths import ROOT
from tests.processes.page_reader import PageReader

README = ROOT / "README.md"


def test_every_tutorial_has_a_test() -> None:
    assert {page.name for page in START_PAGES.glob("*.md")} == RUN_BY.keys()


@pytest.mark.parametrize(("page_name", "test_file"), RUN_BY.items())
def test_tutorial_has_commands_and_its_test_reads_it(page_name: str, test_file: str) -> None:
    assert runnable_commands(START_PAGES / page_name)
    assert page_name in (ROOT / test_file).read_text()


def test_files_that_cover_the_other_commands_exist() -> None:
    assert [file for file in COVERED_ELSEWHERE.values() if not (ROOT / file).exists()] == []


def test_every_command_of_the_readme_is_also_in_a_tutorial() -> None:
    tested = {line for name in RUN_BY for line in runnable_commands(START_PAGES / name)}
    assert [line for line in runnable_commands(README) if line not in tested] == []


def test_every_command_has_a_prompt() -> None:
    """Commands are recognised by their `$ ` in a console block, so any other would escape the tests."""
    for page in (README, *START_PAGES.glob("*.md")):
        assert not code_blocks(page, "(?:sh|bash|shell)"), page
        assert all(block.lstrip().startswith("$ ") for block in code_blocks(page, "console")), page


def test_page_reader_fails_if_a_test_leaves_out_a_command(tmp_path: Path) -> None:
    page = tmp_path / "page.md"
    # `make test` is among the commands that are covered elsewhere.
    page.write_text("```console\n$ echo \\\n  one  # a comment\n$ make test\n$ echo two\n```")

    with pytest.raises(AssertionError, match=r"not run: \['echo two'\]"), PageReader(page, tmp_path) as reader:
        assert reader.run("echo") == "one\n"  # runs the first command that begins like this
