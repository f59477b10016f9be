"""Brings every trainer of an adapter run the frozen weights: config, safetensors and their index.

    STATE/frozen/    the files, with their contents (`folder.py`)

They travel like a corpus of one shard, and the charter names their digest.
"""

from collections.abc import Callable, Sequence
from pathlib import Path

from swarm.corpora import contents

FOLDER_NAME = "frozen"


def contents_of(folder: Path, names: Sequence[str], progress: Callable[[int], None] = lambda _: None) -> bytes:
    """The encoded contents of these files of a model folder. Their digest is the charter's. Raises DataError."""
    return contents.encode(contents.contents_of(folder, (), [sorted(names)], progress))
