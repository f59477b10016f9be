"""Writes the file of a run's initial weights, for tests that make those weights themselves."""

from pathlib import Path

from peers.models.initial_state_file import create_initial_state_file
from swarm.corpora.model_files import Files
from swarm.vector.grid import Vector


def write_initial_weights(path: Path, base_N: Vector, files: Files | None = None) -> None:
    """Write the flat weights `base_N` and the model's other files, such as its tokenizer, as `tapestry found` does.

    Raises:
        StateError: The file cannot be written. Nothing half-written is left.
    """
    with create_initial_state_file(path) as file:
        file.allocate_base(base_N.size)[:] = base_N
        file.finish(files or {})
