"""Tests the division of the tests between `make test` and `make test-long`."""

from tests.paths import ROOT
from tests.suites import LONG_PATHS, QUICK_FILES, is_long_file


def test_every_listed_path_exists() -> None:
    assert [path for path in LONG_PATHS | QUICK_FILES if not path.exists()] == []


def test_every_package_with_unit_tests_has_quick_ones() -> None:
    files = list((ROOT / "tests" / "unit").rglob("test_*.py"))

    assert {file.parent for file in files if not is_long_file(file)} == {file.parent for file in files}


def test_one_swarm_of_real_processes_is_quick() -> None:
    files = (ROOT / "tests" / "processes").glob("test_*.py")

    assert [file.name for file in files if not is_long_file(file)] == ["test_swarm.py"]
