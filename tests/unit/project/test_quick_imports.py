"""Tests that the shortcuts of `tests/quick_imports.py` give the answers of the code that they replace."""

import inspect
import sys
from pathlib import Path
from types import ModuleType

import pytest

from tests import quick_imports


@pytest.fixture
def cache(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """An empty cache of bytecode, which this process may write."""
    monkeypatch.setattr(quick_imports, "_METHODS", str(tmp_path))
    monkeypatch.setattr(sys, "dont_write_bytecode", False)
    return tmp_path


def test_a_source_is_compiled_only_once(cache: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    code = quick_imports._compiled("x = 1")
    monkeypatch.setattr(quick_imports, "compile", None, raising=False)

    assert quick_imports._compiled("x = 1") == code
    assert len(list(cache.iterdir())) == 1


def test_a_truncated_entry_is_compiled_again(cache: Path) -> None:
    code = quick_imports._compiled("x = 1")
    (entry,) = cache.iterdir()
    entry.write_bytes(entry.read_bytes()[:-5])

    assert quick_imports._compiled("x = 1") == code


@pytest.mark.usefixtures("cache")
def test_sources_with_one_hash_keep_their_own_bytecode(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(quick_imports, "source_hash", lambda _: b"same")
    quick_imports._compiled("x = 1")

    assert quick_imports._compiled("x = 2") == compile("x = 2", "<string>", "exec")


def test_the_module_of_a_frame_is_the_one_that_inspect_finds() -> None:
    library = ModuleType("library")
    library.inspect = inspect
    quick_imports._find_modules_by_name(library)

    assert library.inspect.getmodule(inspect.currentframe()) is sys.modules[__name__]
    assert library.inspect.getmodule(Path) is inspect.getmodule(Path)
