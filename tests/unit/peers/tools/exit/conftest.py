"""Fixtures: the state folder of a simulated peer and its exit bundle, which are made once."""

import shutil
from pathlib import Path

import pytest

from peers.tools.exit.write import Extras, write_bundle
from tests.unit.peers.tools.exit.bundles import BUNDLE_ROUNDS, BUNDLE_TIME_S, read_run
from tests.unit.peers.tools.lineage.state_folders import OWN_IDENTITY, write_state_folder


@pytest.fixture(scope="session")
def state_folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A peer's state folder after two rounds of a tiny model. No test may change it."""
    folder = tmp_path_factory.mktemp("exit") / "state"
    write_state_folder(folder, rounds=BUNDLE_ROUNDS, elements=600)
    return folder


@pytest.fixture(scope="session")
def bundle(state_folder: Path) -> Path:
    """The exit bundle of that folder."""
    path = state_folder.with_name("bundle.tar")
    write_bundle(state_folder, path, OWN_IDENTITY, Extras(), at=BUNDLE_TIME_S)
    return path


@pytest.fixture(scope="session")
def run_id(state_folder: Path) -> str:
    return read_run(state_folder).id


@pytest.fixture
def state_copy(state_folder: Path, tmp_path: Path) -> Path:
    """A copy of the state folder, which a test may change."""
    return Path(shutil.copytree(state_folder, tmp_path / "state"))
