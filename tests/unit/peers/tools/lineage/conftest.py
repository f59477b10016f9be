"""Fixtures: one state folder from a simulated run, of which each test gets its own copy."""

import shutil
from pathlib import Path

import pytest

from tests.unit.peers.tools.lineage.state_folders import OWN_IDENTITY, write_state_folder


@pytest.fixture(scope="session")
def played(tmp_path_factory: pytest.TempPathFactory) -> Path:
    state = tmp_path_factory.mktemp("played") / "state"
    write_state_folder(state)
    return state


@pytest.fixture
def state(played: Path, tmp_path: Path) -> Path:
    """A state folder of five rounds with all means, the initial weights and no other checkpoint."""
    return Path(shutil.copytree(played, tmp_path / "state"))


@pytest.fixture
def key(tmp_path: Path) -> Path:
    """The peer's key file."""
    file = tmp_path / "peer.key"
    OWN_IDENTITY.save(file)
    return file
