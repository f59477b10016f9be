"""Fixtures that the tests of several packages of `peers` share."""

from pathlib import Path

import numpy as np
import pytest

from peers.data.shards.layout import ShardWriter


@pytest.fixture
def shard(tmp_path: Path) -> Path:
    """The path of a shard (a file of packed tokens) that holds one document of 5,000 random lower-case letters."""
    path = tmp_path / "text"
    letters = np.random.default_rng(1).integers(ord("a"), ord("z") + 1, 5_000)
    writer = ShardWriter(path, "uint8")
    writer.add(letters, ends_document=True)
    writer.close()
    return path
