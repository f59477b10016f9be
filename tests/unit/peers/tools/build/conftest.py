"""Fixtures: one peer's state folder that all build tests share, and a separate member folder for each test."""

from pathlib import Path

import pytest

from tests.unit.peers.tools.build.inputs import MemberData, write_model_state_folder


@pytest.fixture(scope="session")
def state(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A peer's state folder; no test may change it."""
    folder = tmp_path_factory.mktemp("played") / "state"
    write_model_state_folder(folder)
    return folder


@pytest.fixture
def member(tmp_path: Path) -> MemberData:
    return MemberData(tmp_path / "data")
