"""Keeps values of the run's flat vector, of N elements, in files, so that only one of them is in memory at a time."""

from collections.abc import Generator
from contextlib import contextmanager
from pathlib import Path

from peers.models.initial_state_file import create_initial_state_file
from swarm.errors import StateError
from swarm.storage.resume import read_initial_weights
from swarm.vector.grid import Readable, Vector

_PIECE_ELEMENTS = 2**22


@contextmanager
def new_vector(path: Path, elements: int) -> Generator[Vector]:
    """Yield a vector to fill, which appears at `path` when the block ends. Raises StateError."""
    with create_initial_state_file(path) as file:
        yield file.allocate_base(elements)
        file.finish({})


def write_vector(path: Path, vector_N: Readable) -> None:
    """Copy a vector into a file. Raises StateError."""
    with new_vector(path, vector_N.size) as copy_N:
        for first in range(0, vector_N.size, _PIECE_ELEMENTS):
            part = slice(first, min(vector_N.size, first + _PIECE_ELEMENTS))
            copy_N[part] = vector_N[part]


def open_vector(path: Path) -> Readable:
    """Open the vector in a file. Raises StateError."""
    vector_N = read_initial_weights(path)
    if vector_N is None:
        raise StateError(f"{path} is missing: build into another folder")
    return vector_N
