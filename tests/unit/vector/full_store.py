"""A chunk store that has no space left."""

import os
import tempfile
from pathlib import Path

from swarm.vector.chunk_store import Backing, ChunkStore


def make_full_store(size_bytes: int) -> ChunkStore:
    """Return a store whose every write fails, because its file is open only for reading."""
    with tempfile.NamedTemporaryFile() as file:
        descriptor = os.open(file.name, os.O_RDONLY)
    store = ChunkStore(size_bytes, Backing(descriptor, Path("full")))
    os.close(descriptor)
    return store
