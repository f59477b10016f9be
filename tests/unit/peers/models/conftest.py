"""Fixtures: one small checkpoint folder for all tests, and a copy that a test may modify."""

import shutil
from pathlib import Path

import pytest

from tests.unit.peers.models.checkpoints import write_llama_checkpoint


@pytest.fixture(scope="session")
def checkpoint(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A checkpoint folder that all tests share, and that none may change."""
    return write_llama_checkpoint(tmp_path_factory.mktemp("checkpoint") / "model")


@pytest.fixture
def checkpoint_copy(checkpoint: Path, tmp_path: Path) -> Path:
    """A copy of the checkpoint that the test may change."""
    return Path(shutil.copytree(checkpoint, tmp_path / "copy"))
