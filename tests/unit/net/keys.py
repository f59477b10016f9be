"""Keys for tests of the network."""

from pathlib import Path

from swarm.identity.key import Identity


def key(path: Path) -> Path:
    Identity.load_or_make(path)
    return path
