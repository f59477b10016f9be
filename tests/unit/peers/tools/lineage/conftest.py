"""Fixtures: one state folder from a simulated run, of which each test gets its own copy."""

import shutil
from pathlib import Path

import pytest

from tests.unit.peers.tools.lineage.state_folders import OWN_IDENTITY, write_state_folder


@pytest.fixture(scope="session")
def original_state(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("run") / "state"
    write_state_folder(folder)
    return folder


@pytest.fixture
def state(original_state: Path, tmp_path: Path) -> Path:
    """A state folder of five rounds with all means, the initial weights and no other checkpoint."""
    return Path(shutil.copytree(original_state, tmp_path / "state"))


@pytest.fixture
def key(tmp_path: Path) -> Path:
    """The peer's key file."""
    file = tmp_path / "peer.key"
    OWN_IDENTITY.save(file)
    return file
