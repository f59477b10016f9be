"""Fixtures: one peer's state folder that all build tests share, and a member's data folder for each test."""

from pathlib import Path

import pytest

from tests.unit.peers.tools.build.inputs import MemberData, write_model_state_folder


@pytest.fixture(scope="session")
def state_folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The state folder of a peer that has trained a tiny model for two rounds. No test may change it."""
    folder = tmp_path_factory.mktemp("run") / "state"
    write_model_state_folder(folder)
    return folder


@pytest.fixture
def member_data(tmp_path: Path) -> MemberData:
    """The folder `data`, with private German notes to train on, and held-out German and French."""
    return MemberData(tmp_path / "data")
