"""Fixtures that make simulated swarms cheap and repeatable, and let the commands of `tapestry run` visit them."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from benchmarks.seeded_masks import seeded_masks
from benchmarks.shared_work import memoised
from tests.simulation import CREATED_S


@pytest.fixture(autouse=True)
def cheap_swarms() -> Iterator[None]:
    with memoised():
        yield


@pytest.fixture(autouse=True)
def repeatable_secure_sums() -> Iterator[None]:
    with seeded_masks(0):
        yield


@pytest.fixture
def simulated_date(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let the commands of `tapestry run` believe that it is the day on which the simulated runs are founded."""
    monkeypatch.setattr("peers.cli.run.finish.unix_s", lambda: CREATED_S)
    monkeypatch.setattr("peers.cli.run.set_.unix_s", lambda: CREATED_S)


@pytest.fixture
def in_temporary_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Change into an empty folder, because commands write proposals that need more signatures to the current one."""
    monkeypatch.chdir(tmp_path)
