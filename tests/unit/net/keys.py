"""Key files for tests that start real libp2p daemons."""

from pathlib import Path

from swarm.identity.key import Identity


def make_key_file(path: Path) -> Path:
    """Write a new key to `path` unless there is one, and return the path."""
    Identity.load_or_make(path)
    return path
