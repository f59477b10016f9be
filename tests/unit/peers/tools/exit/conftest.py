"""Fixture: the exit bundle of a simulated peer, made once."""

from pathlib import Path

import pytest

from peers.tools.exit.write import Extras, write_bundle
from tests.unit.peers.tools.lineage.state_folders import OWN_IDENTITY, write_state_folder


@pytest.fixture(scope="session")
def left(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A folder with a small state folder `state` of two rounds and its bundle `bundle.tar`."""
    folder = tmp_path_factory.mktemp("left")
    write_state_folder(folder / "state", rounds=2, elements=600)
    write_bundle(folder / "state", folder / "bundle.tar", OWN_IDENTITY, Extras(), at=1_750_000_000.0)
    return folder
