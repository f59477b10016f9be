"""State 0 files for tests that make their own first weights."""

from pathlib import Path

from peers.models.initial_state_file import create_initial_state_file
from swarm.corpora.model_files import Files
from swarm.vector.grid import Vector


def write_initial_weights(path: Path, base_N: Vector, files: Files | None = None) -> None:
    """Writes a base that is in memory as a state 0 file. Raises StateError; nothing half-written is left."""
    with create_initial_state_file(path) as file:
        file.allocate_base(base_N.size)[:] = base_N
        file.finish(files or {})
